"""Results of the checks before a fine-tuning job is submitted."""

from typing import Any, Self

from pydantic import BaseModel

from workers.common.messages.reason import Reason


class Message(BaseModel):
    """An English message. `parts` holds its code and arguments, for translation."""

    text: str
    parts: dict[str, Any] | None = None

    @classmethod
    def of(cls, reason: Reason) -> Self:
        """Convert a reason for serialization."""
        return cls(text=str(reason), parts=reason.parts)


class Span(BaseModel):
    """Consecutive tokens of a sample, and whether the loss covers them."""

    text: str
    is_trained: bool


class Report(BaseModel):
    """The model's current commit, the first sample, and record and token counts. Empty where a check was skipped."""

    revision: str | None = None
    sample: list[Span] = []
    counts: dict[str, int] = {}
    skipped: dict[str, list[int]] = {}
    """The lines or rows of the skipped records among those that were checked, by file name."""
    notes: list[Message] = []
    trained_parameters: int | None = None
    """The model's size, if all of it is trained."""


class Refusal(ValueError):
    """The job would fail. `field` is model, data or params."""

    def __init__(self, reason: Reason, field: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.field = field
