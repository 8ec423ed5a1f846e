"""Chat rendering with the character spans of the answers, from which the loss mask is derived.

Without `{% generation %}` tags, a conversation is rendered twice: unchanged, and with a placeholder for each answer.
The text that both renderings share is the context. Unlike rendering prefixes, this takes linear time and works for
templates that format a turn differently once another follows it, such as Qwen3's.
"""

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, compress
from os.path import commonprefix
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.text.omissions import CALL_TEXT, OmissionFinder
from workers.text.prompts import Prompt
from workers.text.sandbox import GENERATION_END, GENERATION_START, TemplateSandbox
from workers.text.schemas import INLINE_REASONING, Conversation, Message, Span

MAX_VARIANTS = 64
"""Bounds the memory if each record has other template variables."""
ANSWER = "\udc03"
PROMPT = "\udc04"
REASONING = "\udc05"
ANSWER_PLACEHOLDER = {"role": "assistant", "content": ANSWER}
REASONING_PLACEHOLDER = ANSWER_PLACEHOLDER | {"reasoning_content": REASONING, "thinking": REASONING}
REASONING_SECTION = re.compile(f"{REASONING}[^{ANSWER}]*")
EMPTY_THINK_BLOCK = re.compile(r"<think>\s*</think>\s*")
REPEATED_THINK_BLOCK = re.compile(r"</think>\s*<think>")
THINK_END = re.compile(r"</think>\s*")
GENERATION_MARKER = re.compile(f"[{GENERATION_START}{GENERATION_END}]")


@dataclass(frozen=True, slots=True)
class Rendering:
    """A conversation's text, and the spans to train on, each including its end-of-turn token."""

    text: str
    spans: list[Span]
    omits_call_text: bool
    """Whether the template dropped the text of an answer that has tool calls."""


class ChatRenderer:
    """A chat template, and what a probe conversation reveals about its turn boundaries."""

    def __init__(self, sandbox: TemplateSandbox, added_tokens: Mapping[str, int], eos_ids: Collection[int]) -> None:
        self.sandbox = sandbox
        self._probe_variant = lru_cache(MAX_VARIANTS)(
            lambda text: ChatRenderer(sandbox.with_variables(json.loads(text)), added_tokens, eos_ids)
        )
        turn = [{"role": "user", "content": PROMPT}, ANSWER_PLACEHOLDER]
        calls = {"messages": turn[:1], "add_generation_prompt": True}, {"messages": turn * 2}
        prompt, chat = map(_strip_markers, sandbox.render(*calls))
        self._omissions = OmissionFinder(sandbox, sandbox.source + chat)
        *contexts, tail = chat.split(ANSWER)
        if len(contexts) != 2 or not all(PROMPT in context for context in contexts):
            raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_OMITS, field="messages"))
        header, *gaps = (text.rpartition(PROMPT)[2] for text in (prompt, *contexts))
        openings = [gap.removeprefix(commonprefix([gap, header])) for gap in gaps]  # noqa: RUF071 - not paths
        self._openings = sorted(openings, key=len, reverse=True)
        """What the model generates between the generation prompt and the content, such as an empty think block."""
        self.prefill = header.removeprefix(commonprefix([gaps[-1], header])).strip()  # noqa: RUF071 - not paths
        """The end of the generation prompt that the template does not write before an answer, such as <think>."""
        self._role_stops = [] if tail else [token for token, index in added_tokens.items() if index in eos_ids]
        """The model's EOS tokens, if the template writes nothing after an answer. GLM's start the next message."""
        stops = [token for token in added_tokens if token.strip() and token in tail]
        stop = min(stops, key=lambda token: (tail.index(token), -len(token)), default=self._match_stop(contexts[1]))
        if not stop:
            raise ProgramError(_explain_missing_stop(tail, contexts[1], added_tokens))
        self._closing = tail[: tail.index(stop) + len(stop)] if stops else ""
        self.stop_text = stop
        self.stop_token = added_tokens[stop]

    def with_variables(self, variables: Mapping[str, Any]) -> "ChatRenderer":
        """Return the renderer for a record's own variables, which can move the end of the generation prompt."""
        return self._probe_variant(json.dumps(variables)) if variables else self

    def moves_reasoning(self, conversation: Conversation) -> bool:
        """Return whether think blocks at the start of answers must reach the template as `reasoning_content`."""
        return any(map(_match_inline_reasoning, conversation.messages)) and self._repeats_think_block

    @cached_property
    def _repeats_think_block(self) -> bool:
        """Whether the template writes its own think block before an inline one, as Qwen3.8's does."""
        inline = ANSWER_PLACEHOLDER | {"content": f"<think>\n{REASONING}\n</think>\n\n{ANSWER}"}
        calls = [{"messages": [{"role": "user", "content": PROMPT}, each]} for each in (inline, REASONING_PLACEHOLDER)]
        unmoved, moved = self.sandbox.render(*calls)
        return REASONING in moved and unmoved.count("</think>") > moved.count("</think>") > 0

    def render(self, conversation: Conversation) -> Rendering:
        """Render a conversation. Raise ProgramError if the template omits a message, a tool call or the tools."""
        messages = conversation.messages
        if self.moves_reasoning(conversation):
            messages = list(map(_move_reasoning, messages))
        call = {"messages": messages, "tools": conversation.tools}
        blanked = [ANSWER_PLACEHOLDER if message["role"] == "assistant" else message for message in messages]
        marked, skeleton = self.sandbox.render(call, call | {"messages": blanked})
        text = _strip_markers(marked)
        has_all_answers = skeleton.count(ANSWER) == len(conversation.trained)
        omitted = self._omissions.list_omitted(call, text, skeleton, has_all_answers=has_all_answers)
        if feature := next((each for each in omitted if each != CALL_TEXT), None):
            raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_OMITS, field=feature))
        ending = self._select_ending(messages[-1])
        spans = self._locate_answers(conversation, call, marked, skeleton, ending)
        return Rendering(text + ending, spans, CALL_TEXT in omitted)

    def render_prompt(self, prompt: Prompt) -> str:
        """Render a conversation that awaits an answer. Raise ProgramError if the template omits a part of it."""
        text = prompt.render(self.sandbox)
        call = {"messages": prompt.messages, "tools": prompt.tools}
        omitted = self._omissions.list_omitted(call, text, text, has_all_answers=False)
        if feature := next((each for each in omitted if each != CALL_TEXT), None):
            raise ProgramError(Reason.of(Code.TEXT_TEMPLATE_OMITS, field=feature))
        return text

    def _select_ending(self, last: Message) -> str:
        """Return the stop token after a conversation's last answer, if only a further message would write it."""
        if not self._role_stops or last["role"] != "assistant":
            return ""
        return self._call_stop if last.get("tool_calls") else self.stop_text

    @cached_property
    def _call_stop(self) -> str:
        """The stop token with which a tool's result starts."""
        messages = [{"role": "user", "content": PROMPT}, ANSWER_PLACEHOLDER, {"role": "tool", "content": PROMPT}]
        [text] = self.sandbox.render({"messages": messages})
        return self._match_stop(_strip_markers(text).rpartition(ANSWER)[2]) or self.stop_text

    def _match_stop(self, text: str, position: int = 0) -> str:
        return max((token for token in self._role_stops if text.startswith(token, position)), key=len, default="")

    def _extend_to_stop(self, text: str, span: Span) -> Span:
        """Return an answer from the end of the generation prompt through the stop token of the next message."""
        start, end = span
        prefilled = len(self.prefill) if text.startswith(self.prefill, start, end) else 0
        return start + prefilled, end + len(self._match_stop(text, end))

    def _locate_answers(
        self, conversation: Conversation, call: Message, marked: str, skeleton: str, ending: str
    ) -> list[Span]:
        trained = conversation.trained
        text = _strip_markers(marked)
        spans = self._read_tags(marked, text)
        uses_all_tags = spans and all(trained) and not conversation.masked
        if not uses_all_tags and len(spans) != len(trained):
            spans = self._align(text, _strip_markers(skeleton)) or self._align(text, self._blank_reasoning(call))
        if self._role_stops:
            text += ending
            spans = [self._extend_to_stop(text, span) for span in spans]
        if uses_all_tags:
            return spans
        if len(spans) != len(trained):
            raise ProgramError(Reason.of("text_template_mask"))
        answers = enumerate(zip(spans, _list_answers(conversation), strict=True))
        return [
            piece
            for index, (span, answer) in compress(answers, trained)
            for piece in _subtract_parts(text, span, answer["content"], conversation.masked.get(index, []))
        ]

    def _blank_reasoning(self, call: Message) -> str:
        """Return a skeleton whose answers start at their reasoning, for a prompt with an empty think block."""

        def blank(message: Message) -> Message:
            if message["role"] != "assistant":
                return message
            return REASONING_PLACEHOLDER if _read_reasoning(message) else ANSWER_PLACEHOLDER

        blanked = [blank(message) for message in call["messages"]]
        [skeleton] = self.sandbox.render(call | {"messages": blanked})
        return REASONING_SECTION.sub("", _strip_markers(skeleton))

    def _read_tags(self, marked: str, text: str) -> list[Span]:
        """Return the spans of generation blocks, extended over an end-of-turn token that directly follows."""
        offsets = list(accumulate(map(len, GENERATION_MARKER.split(marked))))
        return [
            (start, end + len(self._closing) if text.startswith(self._closing, end) else end)
            for start, end in zip(offsets[::2], offsets[1::2], strict=False)
        ]

    def _align(self, text: str, skeleton: str) -> list[Span]:
        """Return the gaps between the skeleton's contexts in `text`, or no spans if a context differs."""
        *contexts, tail = skeleton.split(ANSWER)
        if not contexts:
            return []
        head, *between = map(self._strip_opening, contexts)
        tail = tail.removeprefix(self._closing)
        if not (text.startswith(head) and text.endswith(tail)):
            return []
        spans = []
        start = len(head)
        limit = len(text) - len(tail)
        for context in between:
            # The end-of-turn token prevents a match inside the answer, but a tool call may end with another token.
            bare = context.removeprefix(self._closing)
            for candidate in (context, bare):
                found = text.find(candidate, start, limit)
                if found >= 0:
                    break
            else:
                return []
            following = found + len(candidate)
            spans.append((start, following - len(bare)))
            start = following
        return [*spans, (start, limit)]

    def _strip_opening(self, context: str) -> str:
        return next((context.removesuffix(text) for text in self._openings if context.endswith(text)), context)


def _explain_missing_stop(tail: str, following: str, added_tokens: Mapping[str, int]) -> Reason:
    """`tail` is the text after the last answer, and `following` that after an earlier one."""
    roles = [token for token in added_tokens if token.strip() and following.startswith(token)]
    if tail or not roles:
        return Reason.of("text_template_stop", value=ascii(tail[:40]))
    role = max(roles, key=len)
    return Reason.of("text_template_role_stop", token=role, id=added_tokens[role])


def list_omitted_reasoning(conversation: Conversation, text: str) -> list[bool]:
    """Return, for each answer, whether it is trained on although the template removed its reasoning."""
    answers = zip(_list_answers(conversation), conversation.trained, strict=True)
    return [is_trained and _read_reasoning(answer) not in text for answer, is_trained in answers]


def subtract_empty_think_blocks(text: str, spans: list[Span]) -> list[Span]:
    """Return what remains of the spans. A block may begin before its span, if the generation prompt opens it."""
    blocks = [match.span() for match in EMPTY_THINK_BLOCK.finditer(text)]
    return [piece for span in spans for piece in _subtract(span, blocks)]


def subtract_unopened_think_blocks(text: str, spans: list[Span]) -> list[Span]:
    """Remove the `</think>` with which GLM-4.7 starts an answer without reasoning."""
    # A span starts after the "<" that this tag shares with a generation prompt's `<think>`.
    matches = (THINK_END.match(text, start - 1, end) or THINK_END.match(text, start, end) for start, end in spans)
    blocks = [match.span() for match in matches if match and not _is_in_reasoning(text, match.start())]
    return [piece for span in spans for piece in _subtract(span, blocks)]


def _is_in_reasoning(text: str, position: int) -> bool:
    return text.rfind("<think>", 0, position) > text.rfind("</think>", 0, position)


def _subtract(span: Span, ranges: list[Span]) -> list[Span]:
    """Return the pieces of a span outside ascending ranges."""
    edges = [span[0], *(min(max(edge, span[0]), span[1]) for each in ranges for edge in each), span[1]]
    return [(first, last) for first, last in zip(edges[::2], edges[1::2], strict=True) if first < last]


def _list_answers(conversation: Conversation) -> list[Message]:
    return [message for message in conversation.messages if message["role"] == "assistant"]


def _match_inline_reasoning(message: Message) -> re.Match[str] | None:
    is_candidate = message["role"] == "assistant" and not message.get("reasoning_content")
    is_candidate = is_candidate and "</think>" in message["content"]  # much faster than the pattern
    return INLINE_REASONING.match(message["content"]) if is_candidate else None


def _move_reasoning(message: Message) -> Message:
    match = _match_inline_reasoning(message)
    if not match:
        return message
    reasoning = match["reasoning"].strip()
    return message | {
        "content": message["content"][match.end() :],
        "reasoning_content": reasoning,
        "thinking": reasoning,
    }


def _read_reasoning(answer: Message) -> str:
    inline = answer["content"].rpartition("</think>")[0].rpartition("<think>")[2]
    return str(answer.get("reasoning_content", inline).strip())


def _subtract_parts(text: str, span: Span, content: str, masked: list[Span]) -> list[Span]:
    """Return what remains of an answer's span without the `masked` ranges of its content."""
    if not masked:
        return [span]
    shown = content if content in text[slice(*span)] else content.strip()  # many templates trim the content
    found = text.find(shown, *span)
    if found < 0 and (block := INLINE_REASONING.match(content)):
        return _subtract_around_reasoning(text, span, block, masked)
    if found < 0 or found != text.rfind(shown, *span):
        raise ProgramError(Reason.of("text_template_parts"))
    start = found
    end = found + len(shown)
    shift = found - content.index(shown)
    edges = [min(max(edge + shift, start), end) for part in masked for edge in part]
    return _subtract(span, list(zip(edges[::2], edges[1::2], strict=True)))


def _subtract_around_reasoning(text: str, span: Span, block: re.Match[str], masked: list[Span]) -> list[Span]:
    """Mask an answer whose think block the template has rewritten or removed. That block is masked only as a whole."""
    visible = len(block[0]) - len(block[0].lstrip()), len(block[0].rstrip())
    kept = _subtract(visible, masked)
    if kept not in ([], [visible]):
        raise ProgramError(Reason.of("text_template_parts"))
    think_end = THINK_END.search(text, *span)
    boundary = think_end.end() if think_end else span[0]
    rest = [(max(start - block.end(), 0), end - block.end()) for start, end in masked if end > block.end()]
    pieces = _subtract_parts(text, (boundary, span[1]), block.string[block.end() :], rest)
    return [(span[0], boundary), *pieces] if kept and boundary > span[0] else pieces


def _strip_markers(text: str) -> str:
    return text.replace(GENERATION_START, "").replace(GENERATION_END, "")
