"""Conversion of prompts to tokens with a model's chat template, and of generated tokens to a stream of text."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from copy import copy
from dataclasses import replace
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.chat_settings import VARIABLES_FIELD, ChatSettings, list_unread_variables
from workers.text.prompts import Prompt
from workers.text.readers.record import SURROGATE
from workers.text.sandbox import TemplateSandbox
from workers.text.templates import select_template
from workers.text.tokenizer import Tokenizer, unmask

THINKING_SWITCH = re.compile(r"enable_thinking|(?<= )thinking(?= is defined)")
"""The template variable of --think. DeepSeek-V3.1 calls it `thinking`, which elsewhere is a field of a message."""
NO_SETTINGS = ChatSettings()


class ChatTokenizer:
    """The tokenizer, chat template and stop tokens of a folder.

    A prompt's own values override the `trained` settings. The `given` ones override both.
    """

    def __init__(
        self,
        folder: Path,
        *,
        is_raw: bool = False,
        thinks: bool | None = None,
        given: ChatSettings = NO_SETTINGS,
        trained: ChatSettings = NO_SETTINGS,
    ) -> None:
        tokenizer = Tokenizer(folder)
        self._tokenizer = tokenizer
        self._templates = tokenizer.templates
        self.is_raw = is_raw or not tokenizer.templates
        """Whether prompts are continued as plain text."""
        self._trained = trained
        self._system = given.system
        self._options = dict(given.variables)
        """The variables that a prompt cannot set."""
        if thinks is not None:
            self._set_thinking(thinks)
        self._variables = {"documents": None, **tokenizer.special_tokens, **trained.variables, **self._options}
        self.stop_tokens = tokenizer.list_eos_ids()
        if self.is_raw and given.variables:
            raise ProgramError(Reason.of("generate_variables_need_template"))
        if given and not self.is_raw:
            with self._open_sandbox(has_tools=False) as sandbox:
                given.check_template(sandbox, is_answered=False)

    def _set_thinking(self, thinks: bool) -> None:
        switches = THINKING_SWITCH.findall("\n".join(self._templates.values()))
        if self.is_raw or not switches:
            raise ProgramError(Reason.of("generate_no_thinking"))
        name = "enable_thinking" if "enable_thinking" in switches else "thinking"
        if self._options.setdefault(name, thinks) != thinks:
            raise ProgramError(Reason.of("generate_switch_conflict", name=name))

    def list_unread_fields(self, prompts: Sequence[Prompt]) -> list[str]:
        """Return the paths of the prompts' template variables that have no effect."""
        prompts = [prompt for prompt in prompts if prompt.variables]
        if self.is_raw:
            return [VARIABLES_FIELD] if prompts else []
        names = []
        for has_tools in sorted({bool(prompt.tools) for prompt in prompts}):
            group = [prompt.variables for prompt in prompts if bool(prompt.tools) == has_tools]
            with self._open_sandbox(has_tools) as sandbox:
                names += [name for variables in group for name in list_unread_variables(sandbox, variables)]
        return [f"{VARIABLES_FIELD}.{name}" for name in names]

    def with_vocabulary(self, folder: Path) -> "ChatTokenizer":
        """Return this template and these stop tokens with the tokenizer of a base model, which lacks added tokens."""
        chat_tokenizer = copy(self)
        if (folder / "tokenizer.json").is_file():
            chat_tokenizer._tokenizer = Tokenizer(folder)
        return chat_tokenizer

    def encode(self, prompt: Prompt) -> list[int]:
        """Return the tokens that precede the answer."""
        prompt = prompt.with_system(self._system)
        if not self.is_raw:
            return self._tokenize(self._render(prompt))
        if len(prompt.messages) > 1 or prompt.tools:
            raise ProgramError(Reason.of("generate_needs_template"))
        return self._tokenizer.add_prefix(self._tokenize(prompt.text))

    def stream_text(self, prompt: Sequence[int], tokens: Iterable[int]) -> Iterator[str]:
        """Yield text as soon as its characters are complete: a Chinese character may span three tokens.

        Tokens are decoded after the preceding ones, because SentencePiece drops the space at the start of a text.
        """
        before = list(prompt)
        pending = []
        text = ""
        for token in tokens:
            pending.append(token)
            text = self._tokenizer.decode(before + pending)[len(self._tokenizer.decode(before)) :]
            if text and not text.endswith("\N{REPLACEMENT CHARACTER}"):
                yield text
                before = pending
                pending = []
        text = text.rstrip("\N{REPLACEMENT CHARACTER}")  # the token limit has split a character
        if pending and text:
            yield text

    def _tokenize(self, text: str) -> list[int]:
        if SURROGATE.search(text):  # Python reads invalid bytes from a terminal as surrogates
            raise ProgramError(Reason.of("generate_encoding"))
        return list(map(int, unmask(self._tokenizer.encode_chat(text, ()))))

    def _render(self, prompt: Prompt) -> str:
        with self._open_sandbox(bool(prompt.tools)) as sandbox:
            return replace(prompt, messages=self._trained.add_system(prompt.messages)).render(sandbox, self._options)

    def _open_sandbox(self, has_tools: bool) -> closing[TemplateSandbox]:
        source = select_template(None, self._templates, has_tools, adds_bos=False)
        return closing(TemplateSandbox(source, self._variables))
