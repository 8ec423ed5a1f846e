"""The work of `muster chat` and `muster generate`: loading of the models, and streaming of their answers."""

import json
import math
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from api.cli.render import sanitize
from api.cli.shell import connect, err, find_jobs, read_hub_variables
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.hub_access import read_hub_access
from workers.inference.codec import Codec
from workers.inference.decoding import Completion, Model
from workers.inference.folder import is_model_folder, locate_base, locate_model
from workers.inference.prompts import Prompt
from workers.inference.sampling import Sampling
from workers.weights.pretrained.hub import ModelSource


@dataclass(frozen=True, slots=True)
class Session:
    """The loaded models by label. All get the same chat template, stop tokens and random numbers."""

    models: dict[str, Model]
    codec: Codec
    sampling: Sampling

    def answer(self, label: str, prompt: Prompt, number: int, *, is_streamed: bool = True) -> Completion:
        """Generate an answer, and print it as it grows."""
        completion = Completion(self.models[label], self.codec, prompt, self.sampling, number)
        prefix = f"{label}: "
        with _deferring_interrupt() as interrupted:
            for piece in completion:
                if is_streamed:
                    print(prefix + sanitize(piece), end="", flush=True)
                    prefix = ""
                if interrupted.is_set():
                    break
        if is_streamed:
            print(prefix + f" [truncated at {completion.tokens} tokens]" * completion.is_truncated, flush=True)
        return completion


def run_chat(session: Session, system: str | None) -> None:
    """Answer each line of the input. In a terminal, an error or Ctrl-C discards only the last message."""
    if session.codec.is_raw:
        raise ProgramError(Reason.of("generate_needs_template"))
    histories: dict[str, list[Any]] = {}
    for number, line in enumerate(_read_lines()):
        try:
            histories = {} if line == "/clear" else _take_turn(session, histories, line, system, number)
        except (KeyboardInterrupt, ProgramError) as error:
            if not sys.stdin.isatty():
                raise
            err.print(sanitize(f"\n{error if error.args else 'interrupted'}; the message was discarded"))


def print_answers(session: Session, prompts: list[Prompt], as_json: bool) -> None:
    """Print each model's answer to each prompt."""
    for number, prompt in enumerate(prompts):
        if not as_json:
            print("\n" * bool(number) + f"user: {sanitize(prompt.text)}", flush=True)
        for label in session.models:
            done = session.answer(label, prompt, number, is_streamed=not as_json)
            if as_json:
                fields = {"prompt": prompt.text, "answer": done.text, "is_truncated": done.is_truncated}
                print(json.dumps(fields | {"is_base": label == "base"}), flush=True)


def read_sampling(max_new_tokens: int, temperature: float, **options: Any) -> Sampling:
    """Return the sampling options. Raises ValueError for one that is invalid or would be ignored."""
    given = {name: value for name, value in options.items() if value is not None}
    if not 0 <= temperature < math.inf:
        raise ValueError(f"--temperature is {temperature}; give a number of at least 0")
    if not 0 < given.get("top_p", 1) <= 1:
        raise ValueError(f"--top-p is {given['top_p']}; give a number above 0 and at most 1")
    if given and not temperature:
        raise ValueError(f"--{min(given).replace('_', '-')} has no effect on greedy decoding; add --temperature 0.7")
    return Sampling(max_new_tokens, temperature, **given)


def open_session(
    source: str, checkpoint: str | None, has_base: bool, threads: int, sampling: Sampling, **codec_options: Any
) -> Session:
    """Load the model of a job or a folder, and optionally its base model."""
    hub = ModelSource(read_hub_access(os.environ | read_hub_variables()), Path.cwd())
    with _opening_folder(source, checkpoint) as folder:
        files = {"model": locate_model(folder, hub)} | ({"base": locate_base(folder, hub)} if has_base else {})
        codec = Codec(files["model"].tokenizer, **codec_options)
        os.environ.setdefault("GLOG_v", "3")  # MindSpore's warnings would interrupt the answers
        from workers.inference.model import LanguageModel, start_runtime  # deferred, because it loads MindSpore

        start_runtime(threads)
        return Session({label: LanguageModel(each) for label, each in files.items()}, codec, sampling)


@contextmanager
def _opening_folder(source: str, checkpoint: str | None) -> Iterator[Path]:
    """Yield a model folder, or a temporary export of a job's checkpoint."""
    if source and is_model_folder(path := Path(source)):
        if checkpoint:
            raise ValueError(f"--checkpoint is {checkpoint}, but {source} is a folder; give the job's id instead")
        yield path
        return
    if os.sep in source or os.path.isfile(source):
        raise ValueError(f"{source} is not a model folder; create one with `muster export JOB FOLDER --format hf`")
    client = connect()
    [job] = find_jobs(client, [source])
    with tempfile.TemporaryDirectory(prefix="muster-model-") as name:
        client.export_model(job["id"], name, "hf", checkpoint)
        err.print(f"job {job['id']}, step {json.loads(Path(name, 'muster.json').read_bytes())['step']}")
        yield Path(name)


def _take_turn(
    session: Session, histories: dict[str, list[Any]], line: str, system: str | None, number: int
) -> dict[str, list[Any]]:
    """Return each model's own conversation after its answer."""
    extended = {label: [*histories.get(label, ()), {"role": "user", "content": line}] for label in session.models}
    for label, messages in extended.items():
        done = session.answer(label, Prompt(messages).with_system(system), number)
        messages.append({"role": "assistant", "content": done.text})
    return extended


def _read_lines() -> Iterator[str]:
    """Yield the messages until the input ends."""
    if is_terminal := sys.stdin.isatty():
        with suppress(ImportError):  # some builds of Python lack it
            import readline  # noqa: F401 - gives `input` line editing, also of wide characters
        err.print("/clear starts a new conversation, Ctrl-C interrupts an answer, and Ctrl-D exits")
    with suppress(EOFError):
        while True:
            if line := input("user: " * is_terminal).strip():
                yield line


@contextmanager
def _deferring_interrupt() -> Iterator[threading.Event]:
    """Raise KeyboardInterrupt only on exit, and not inside the Python operator of a running graph."""
    interrupted = threading.Event()
    previous = signal.signal(signal.SIGINT, lambda *_: interrupted.set())
    try:
        yield interrupted
    finally:
        signal.signal(signal.SIGINT, previous)
    if interrupted.is_set():
        raise KeyboardInterrupt
