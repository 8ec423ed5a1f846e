"""Short summaries of MindSpore's multi-section error messages."""

import re
import sys

from workers.common.messages.reason import NOTHING, Reason, map_arguments, parts_of

MAX_SUMMARY_CHARACTERS = 2000
GRAPH_ERROR = re.compile(r"Muster\[(refused_\w+) (who_\w+) (\S+) (.*?)\]")
BANNER = re.compile(r"\s*^-{10,}\n- (.*?):?\s*\n-{10,}\n", re.MULTILINE)
EMPTY_FIRST_LINE = re.compile(r"(?<=Error:) *\n\s*")
NUMPY_2_SYMPTOM = re.compile(
    r"NumPy (1\.x|2\.0)|numpy_2_0|module 'numpy[\w.]*' has no attr|numpy\.dtype size|numpy\._?core"
)


def parse_graph_error(text: str) -> Reason:
    """Return the error that Muster raised in a compiled graph, given MindSpore's text around it; otherwise ""."""
    if not (match := GRAPH_ERROR.search(text)):
        return NOTHING
    code, subject, name, detail = match.groups()
    details = {"refused_values": {"count": detail}, "refused_loss_shape": {"shape": detail}}.get(code, {})
    return Reason.of(code, who=Reason.of(subject, name=name), **details)


def summarize(message: str) -> Reason:
    """Return a bounded message whose first line states the cause, without the call stacks that MindSpore appends."""
    if own := parse_graph_error(message):
        return own
    summary = Reason(_shorten(message).strip(), map_arguments(parts_of(message), _shorten))
    numpy = getattr(sys.modules.get("numpy"), "__version__", "1.")
    if not numpy.startswith("1.") and NUMPY_2_SYMPTOM.search(message):
        return Reason.of("heard_numpy_incompatible", version=numpy, error=summary)
    return summary


def _shorten(value: str | int) -> str:
    text = str(value).encode("utf-8", "backslashreplace").decode()  # file names may hold bytes that are not UTF-8
    # The cause can be in a section of its own, after an empty message.
    text = EMPTY_FIRST_LINE.sub("\n", text.lstrip("\n").rstrip(), count=1).partition("\n\n---")[0]
    return EMPTY_FIRST_LINE.sub(" ", BANNER.sub(r" \1: ", text), count=1)[:MAX_SUMMARY_CHARACTERS]
