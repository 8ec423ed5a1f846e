"""Results of the checks before a fine-tuning or pretraining job is submitted."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

from pydantic import BaseModel, Field
from pydantic.json_schema import SkipJsonSchema

from workers.common.errors import WorkerError
from workers.common.messages.reason import MESSAGES, Reason
from workers.recipes.finetune.options import OptionError

MAX_RECORDS = 1000
"""The records that the service reads to check a job."""
MAX_MICRO_BATCH_TOKENS = 2048
"""The most tokens, with padding, that a default micro-batch of several samples has."""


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


class SourcePlan(BaseModel):
    """One source of a pretraining job. A value is null if it depends on a source that only the job can read."""

    name: str
    files: int | None = None
    tokens: int | None = None
    share: float | None = None
    """The source's fraction of the whole run."""
    tokens_used: int | None = None
    repetitions: float | None = None
    """The number of passes over the source's training samples."""
    sample: str | None = None
    """The text of the source's first tokens. Also null if the job has no tokenizer."""


class PhasePlan(BaseModel):
    """The sources' shares once `step` steps, or `tokens` tokens, are complete."""

    step: int
    tokens: int
    shares: dict[str, float | None]


class Plan(BaseModel):
    """The model's size, and the data that a pretraining job will train on."""

    parameters: int | None = None
    steps: int
    tokens: int
    sources: list[SourcePlan]
    phases: list[PhasePlan]
    checkpoint_bytes: int | None = None
    """The estimated size of one checkpoint, without the frozen weights."""
    frozen_bytes: int | None = None
    """The estimated size of the frozen weights, which the job stores once."""


class SampleCompletion(BaseModel):
    """A text on which a dry run tests the reward functions."""

    text: str
    token_ids: list[int]
    is_right: bool | None = None
    """Whether its answer is the expected one. Null if it has no answer, or the record has none."""
    rewards: dict[str, float | None] = {}
    """By the function's name. Empty in a response, because the service runs no reward function."""


class RewardTest(BaseModel):
    """What the reward functions get for one prompt. The CLI and the SDK call them, and add the results."""

    prompt: list[dict[str, Any]] | str
    columns: dict[str, Any]
    completions: list[SampleCompletion]
    """A right and a wrong answer in the form that the prompt asks for, and completions without an answer."""
    answer_column: str | None = None
    """The column of the expected answer."""
    opens_reasoning: bool = False
    """Whether the rendered prompt ends with `<think>`."""
    errors: list[Message] = []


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
    max_micro_batch_size: int | None = None
    """In fine-tuning, the most samples that a micro-batch on an NPU, or one of completions, gets by default."""
    plan: Plan | None = None
    """Only for pretraining."""
    reward_test: RewardTest | None = None
    footprint: SkipJsonSchema[dict[str, float]] = Field(default={}, exclude=True)
    """The fields of a `Footprint` in memory.py. A response omits them, and its schema would list that class."""


class Refusal(ValueError):
    """The job would fail. `field` is that of the request, such as model, data or params."""

    def __init__(self, reason: Reason, field: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.field = field


def explain_option_error(error: OptionError) -> Reason:
    """Return an option's error as a message that can be translated."""
    name, value, expected = map(recognize_phrase, error.args)
    return Reason.of("finetune_option", name=name, value=value, expected=expected)


def recognize_phrase(text: str) -> str:
    """Return a phrase of the recipe with its code. The recipe is bundled with jobs, so it cannot use the catalogs."""
    for code, (english, _) in MESSAGES.items():
        if code.startswith("recipe_says_"):
            pattern = re.sub(r"\\{(\w+)\\}", r"(?P<\1>.+)", re.escape(english))
            if match := re.fullmatch(pattern, text):
                return Reason.of(code, **match.groupdict())
    return text


@contextmanager
def refusing(field: str) -> Iterator[None]:
    """Turn the errors of a check into a Refusal of `field`."""
    try:
        yield
    except OptionError as error:
        raise Refusal(explain_option_error(error), field) from error
    except (WorkerError, ValueError, OSError) as error:
        raise Refusal(Reason.from_error(error), field) from error
