"""The acceptance report: results, verdict, and their rendering as one Markdown file without credentials."""

import re
from dataclasses import dataclass, field

from service.webhooks.chat_text import translate
from workers.common.messages.reason import Reason, parts_of
from workers.common.redaction import HUB_TOKEN, MASK, redact_urls

STATES = {True: "ok", False: "BAD", None: "-"}
"""Labels of check results. None means that the check was skipped."""
MAX_LOG_CHARACTERS = 20_000


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of one check."""

    name: str
    passed: bool | None
    text: str
    seconds: float | None = None
    log: str = ""

    @property
    def chinese(self) -> str:
        """The text in Chinese, or "" if it is not a catalog message."""
        return translate(self.text) if isinstance(self.text, Reason) and parts_of(self.text) else ""


@dataclass(slots=True)
class Report:
    """Everything that an acceptance run has found so far."""

    device: str
    facts: dict[str, str] = field(default_factory=dict)
    """The machine, its software and its devices."""
    limits: list[str] = field(default_factory=list)
    """What a pass does not show."""
    planned: list[str] = field(default_factory=list)
    """The names of the requested checks."""
    results: list[Result] = field(default_factory=list)
    secrets: list[str] = field(default_factory=list)
    """Values to mask."""
    is_complete: bool = False

    @property
    def has_passed(self) -> bool:
        """Whether the run finished without a failed check."""
        return self.is_complete and all(result.passed is not False for result in self.results)

    def describe_verdict(self) -> str:
        """Return the verdict, the counts and the limits of the run."""
        failed = [result.name for result in self.results if result.passed is False]
        passed = sum(result.passed is True for result in self.results)
        skipped = sum(result.passed is None for result in self.results)
        outcome = "PASSED" if self.has_passed else "FAILED"
        verdict = outcome if self.is_complete else "INCOMPLETE"
        names = f" ({', '.join(failed)})" if failed else ""
        sentences = [f"{verdict}: {passed} passed, {len(failed)} failed{names}, {skipped} skipped."]
        finished = {result.name for result in self.results}
        if missing := [name for name in self.planned if name not in finished]:
            sentences.append(f"Not finished: {', '.join(missing)}.")
        return " ".join([*sentences, *self.limits])

    def render(self) -> str:
        """Return the report as Markdown."""
        lines = [f"# Muster acceptance report: {self.device}", "", self.describe_verdict(), "", "## Machine", ""]
        lines += [f"- {name}: {value}" for name, value in self.facts.items()]
        lines += ["", "## Checks", "", "| Result | Check | Seconds | Details |", "|---|---|---|---|"]
        for result in self.results:
            seconds = "" if result.seconds is None else f"{result.seconds:.1f}"
            cells = (
                STATES[result.passed],
                result.name,
                seconds,
                "<br>".join(filter(None, (result.text, result.chinese))),
            )
            escaped = [" ".join(cell.split()).replace("|", "\\|") for cell in cells]
            lines.append(f"| {' | '.join(escaped)} |")
        for result in self.results:
            log = self.mask(result.log)[-MAX_LOG_CHARACTERS:].strip()
            if log:
                fence = "```" + max(re.findall("`+", log), key=len, default="")  # longer than any fence in the log
                lines += ["", f"## Log: {result.name}", "", f"{fence}text", log, fence]
        return self.mask("\n".join(lines)) + "\n"

    def mask(self, text: str) -> str:
        """Mask the service's tokens, hub tokens and credentials in URLs."""
        for secret in self.secrets:
            text = text.replace(secret, MASK)
        return HUB_TOKEN.sub(MASK, redact_urls(text))
