"""The work of `muster chat` and `muster generate`: loading of the models, and streaming of their completions."""

import json
import math
import os
import re
import signal
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from api.cli.render import sanitize
from api.cli.shell import connect, err, find_jobs, read_hub_variables
from api.cli.text_flags import read_system
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.hub_access import read_hub_access
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.decoding import CausalModel, Completion
from workers.inference.folder import is_model_folder, locate_base, locate_model, read_trained_settings
from workers.inference.sampling import TokenSampling, read_generation_config
from workers.recipes.finetune.options import read_object
from workers.text.chat_settings import VARIABLES_FIELD, ChatSettings
from workers.text.prompts import Prompt, describe_prompts
from workers.weights.huggingface.adapter_config import read_json
from workers.weights.huggingface.tokens import GENERATION_CONFIG
from workers.weights.pretrained.hub import HUB_ID, ModelSource

MAX_NEW_TOKENS = 256
UNSAFE_CHARACTERS = re.compile("[\x7f-\x9f\u2028\u2029\ud800-\udfff]")
"""JSON allows these unescaped, but they control a terminal, split a line or cannot be encoded."""


@dataclass(frozen=True, slots=True)
class ChatSession:
    """The loaded models by label. All get the same chat template, stop tokens and random numbers."""

    models: dict[str, CausalModel]
    chat_tokenizer: ChatTokenizer
    sampling: TokenSampling
    base_chat_tokenizer: ChatTokenizer | None = None
    """Replaces `chat_tokenizer` for the base model, whose vocabulary may be smaller."""

    def complete(self, label: str, prompt: Prompt, number: int, *, is_streamed: bool = True) -> Completion:
        """Generate a completion, and print it as it grows."""
        chat_tokenizer = self.chat_tokenizer
        if label == "base" and self.base_chat_tokenizer:
            chat_tokenizer = self.base_chat_tokenizer
        completion = Completion(self.models[label], chat_tokenizer, prompt, self.sampling, number)
        prefix = f"{label}: "
        with _deferring_interrupt() as interrupted:
            for piece in completion:
                if is_streamed:
                    print(prefix + sanitize(piece), end="", flush=True)
                    prefix = ""
                if interrupted.is_set():
                    break
        if is_streamed:
            note = f" [truncated at {completion.tokens} tokens]" if completion.is_truncated else ""
            print(prefix + note, flush=True)
        return completion


def run_chat(session: ChatSession) -> None:
    """Answer each line of the input. In a terminal, an error or Ctrl-C discards only the last message."""
    if session.chat_tokenizer.is_raw:
        raise ProgramError(Reason.of("generate_needs_template"))
    histories: dict[str, list[Any]] = {}
    for number, line in enumerate(_read_lines()):
        try:
            histories = {} if line == "/clear" else _take_turn(session, histories, line, number)
        except (KeyboardInterrupt, ProgramError) as error:
            if not sys.stdin.isatty():
                raise
            err.print(sanitize(f"\n{error if error.args else 'interrupted'}; the message was discarded"))


def print_completions(session: ChatSession, prompts: list[Prompt], as_json: bool) -> None:
    """Print each model's completion of each prompt."""
    for note in describe_prompts(prompts, session.chat_tokenizer.list_unread_fields(prompts)):
        _print_note(note)
    for number, prompt in enumerate(prompts):
        if not as_json:
            separator = "\n" if number else ""
            print(f"{separator}user: {sanitize(prompt.text)}", flush=True)
        for label in session.models:
            completion = session.complete(label, prompt, number, is_streamed=not as_json)
            if as_json:
                fields = {"prompt": prompt.text, "answer": completion.text, "is_truncated": completion.is_truncated}
                print(_encode_line(fields | {"is_base": label == "base"}), flush=True)


def check_sampling(options: dict[str, Any]) -> dict[str, Any]:
    """Return the sampling options that were given. Raises ValueError for an invalid one."""
    given = {name: value for name, value in options.items() if value is not None}
    if not 0 <= given.get("temperature", 0) < math.inf:
        raise ValueError(f"--temperature is {given['temperature']}; give a number of at least 0")
    if not 0 < given.get("top_p", 1) <= 1:
        raise ValueError(f"--top-p is {given['top_p']}; give a number above 0 and at most 1")
    if not 0 < given.get("repetition_penalty", 1) < math.inf:
        raise ValueError(f"--repetition-penalty is {given['repetition_penalty']}; give a positive number, such as 1.1")
    return given


def read_sampling(given: dict[str, Any], config_folder: Path | None = None) -> TokenSampling:
    """Return the options over the settings of a model's folder. Raises ValueError for one that would be ignored."""
    defaults: dict[str, Any] = {}
    if config_folder and (config_folder / GENERATION_CONFIG).is_file():
        config = read_json(config_folder / GENERATION_CONFIG)
        defaults, others = read_generation_config(config, given.get("temperature"))
        if others:
            _print_note(Reason.of("generate_config_unapplied", names=", ".join(others)))
    elif config_folder:
        _print_note(Reason.of("generate_config_absent"))
    sampling = TokenSampling(**{"max_new_tokens": MAX_NEW_TOKENS, **defaults, **given})
    unused = given.keys() & {"top_k", "top_p", "seed"}
    if unused and not sampling.temperature:
        raise ValueError(f"--{min(unused).replace('_', '-')} has no effect on greedy decoding; add --temperature 0.7")
    return sampling


def read_chat_flags(system: str | None, variables: str | None) -> ChatSettings:
    """Return the values of --system and --chat-template-kwargs. Raises ValueError."""
    return ChatSettings(read_system(system), read_object("--chat-template-kwargs", variables or {}))


def _open_chat_tokenizer(folder: Path, trained: ChatSettings, **options: Any) -> ChatTokenizer:
    chat_tokenizer = ChatTokenizer(folder, trained=trained, **options)
    if trained and not chat_tokenizer.is_raw:
        values = {"system": trained.system, VARIABLES_FIELD: trained.variables}
        _print_note(Reason.of("generate_trained_settings", values=_encode_line(values)))
    return chat_tokenizer


def open_session(
    source: str,
    checkpoint: str | None,
    has_base: bool,
    threads: int,
    options: dict[str, Any],
    uses_config: bool,
    **tokenizer_options: Any,
) -> ChatSession:
    """Load the model of a job, a folder or a hub id, and optionally its base model. `options` select the sampling."""
    given = check_sampling(options)
    hub = ModelSource(read_hub_access(os.environ | read_hub_variables()), Path.cwd())
    with _opening_folder(source, checkpoint, hub) as folder:
        files = {"model": locate_model(folder, hub)}
        if has_base:
            files["base"] = locate_base(folder, hub)
        with files["model"].opening_tokenizer() as tokenizer:
            chat_tokenizer = _open_chat_tokenizer(tokenizer, read_trained_settings(folder), **tokenizer_options)
            sampling = read_sampling(given, tokenizer if uses_config else None)
        for note in files["model"].describe_unreachable_rows():
            _print_note(note)
        base_chat_tokenizer = chat_tokenizer.with_vocabulary(files["base"].weights) if has_base else None
        os.environ.setdefault("GLOG_v", "3")  # MindSpore's warnings would interrupt the answers
        from workers.inference.model import LanguageModel, start_runtime  # deferred, because it loads MindSpore

        start_runtime(threads)
        models: dict[str, CausalModel] = {label: LanguageModel(model_files) for label, model_files in files.items()}
        return ChatSession(models, chat_tokenizer, sampling, base_chat_tokenizer)


@contextmanager
def _opening_folder(source: str, checkpoint: str | None, hub: ModelSource) -> Iterator[Path]:
    """Yield a model folder, a download, or a temporary export of a job's checkpoint. A job's name has no slash."""
    is_folder = bool(source) and is_model_folder(Path(source))
    is_hub_id = "/" in source and HUB_ID.fullmatch(source) and not os.path.exists(source)
    if is_folder or is_hub_id:
        if checkpoint:
            raise ValueError(f"--checkpoint is {checkpoint}, but {source} is not a job; give the job's id instead")
        yield hub.fetch(source, accepts_adapter=True).folder
        return
    if os.sep in source or os.path.isfile(source):
        raise ValueError(f"{source} is not a model folder; create one with `muster export JOB FOLDER --format hf`")
    client = connect()
    [job] = find_jobs(client, [source])
    with tempfile.TemporaryDirectory(prefix="muster-model-") as name:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", UserWarning)
            client.export_model(job["id"], name, "hf", checkpoint)
        for warning in caught:
            _print_note(f"warning: {warning.message}")
        err.print(f"job {job['id']}, step {json.loads(Path(name, 'muster.json').read_bytes())['step']}")
        yield Path(name)


def _encode_line(fields: dict[str, Any]) -> str:
    """Return one line of JSON, in which Chinese is readable if the output is UTF-8."""
    is_unicode = (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"
    text = json.dumps(fields, ensure_ascii=not is_unicode)
    return UNSAFE_CHARACTERS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _print_note(note: str) -> None:
    err.print(sanitize(note), soft_wrap=True)


def _take_turn(session: ChatSession, histories: dict[str, list[Any]], line: str, number: int) -> dict[str, list[Any]]:
    """Return each model's own conversation after its answer."""
    extended = {label: [*histories.get(label, ()), {"role": "user", "content": line}] for label in session.models}
    for label, messages in extended.items():
        completion = session.complete(label, Prompt(messages), number)
        messages.append({"role": "assistant", "content": completion.text})
    return extended


def _read_lines() -> Iterator[str]:
    """Yield the messages until the input ends."""
    is_terminal = sys.stdin.isatty()
    if is_terminal:
        with suppress(ImportError):  # some builds of Python lack it
            import readline  # noqa: F401 - gives `input` line editing, also of wide characters
        err.print("/clear starts a new conversation, Ctrl-C interrupts a completion, and Ctrl-D exits")
    with suppress(EOFError):
        while True:
            if line := input("user: " if is_terminal else "").strip():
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
