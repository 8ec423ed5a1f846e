"""The conventions of GLM's and DeepSeek's chat templates. Expected texts enclose the trained tokens in «»."""

import json

import numpy as np
import pytest
from tokenizers import Tokenizer

from benchmarks.peers import torch_run
from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import GENERATION_PROMPT, TEMPLATE, chat, write_records
from tests.unit.workers.text.test_chat import TOOL_TURNS, render, set_template
from workers.common.errors import ProgramError
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.text.dataset import TextOptions, load_dataset, preview
from workers.text.prompts import Prompt

pytestmark = pytest.mark.slow
ROLE_TOKENS = (
    "{% for m in messages %}{{ {'user': '<user>', 'tool': '<tool>', 'assistant': '<bot>'}[m.role] }}"
    "{{ '<think>' ~ m.reasoning_content if m.reasoning_content }}{{ '</think>' if m.role == 'assistant' }}"
    "{{ m.content }}{{ m.tool_calls[0].function.name ~ '()' if m.tool_calls }}{% endfor %}"
    "{{ '<bot><think>' if add_generation_prompt }}"
)
"""Like GLM-4.7's, it writes nothing after an answer, and its generation prompt opens the reasoning."""
OBSERVATIONS = (
    "{{ tools[0].function.name if tools }}{% for m in messages %}"
    "{{ {'user': '<user>', 'observation': '<tool>', 'assistant': '<bot>'}[m.role] ~ m.metadata ~ '\\n' ~ m.content }}"
    "{% endfor %}{{ '<bot>' if add_generation_prompt }}"
)
"""Like GLM-4-0414's, it knows neither `tool_calls` nor the role `tool`."""
TEXT_ARGUMENTS = (
    TEMPLATE.replace(
        "{{ m.content }}",
        "{{ m.content }}{% for c in m.tool_calls %}{{ c.function.name + c.function.arguments }}{% endfor %}",
    )
    + GENERATION_PROMPT
)
REASONED = {"messages": [*chat("a")["messages"], {"role": "assistant", "content": "b", "reasoning_content": "r"}]}


def add_tokens(model, tokens, stops):
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.add_special_tokens([*stops, *tokens, "<think>", "</think>"])
    tokenizer.save(str(model / "tokenizer.json"))
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": list(map(tokenizer.token_to_id, stops))}))


@pytest.fixture
def glm(model):
    add_tokens(model, ["<bot>"], ["<user>", "<tool>"])
    set_template(model, ROLE_TOKENS)
    return model


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (chat("a", "b", "c", "d"), "«</think>b<user>»c<bot>«</think>d<user>»"),
        (chat("a", "b", "unanswered"), "«</think>b<user>»unanswered"),
        (chat("a", [{"text": "b"}, {"text": "no", "weight": 0}]), "«</think>b»no«<user>»"),
        (REASONED, "<think>«r</think>b<user>»"),
        ({"messages": TOOL_TURNS}, "«</think>f()<tool>»7<bot>«</think>b<user>»"),
        ({"messages": TOOL_TURNS[:2]}, "«</think>f()<tool>»"),
    ],
)
def test_an_answer_ends_with_the_stop_token_of_the_next_role(glm, record, expected):
    assert render(glm, record) == f"<user>a<bot>{expected}"


def test_both_answers_of_a_pair_learn_to_stop_and_a_prompt_gets_no_stop_token(glm):
    path = write_records(glm.parent, {"prompt": chat("a", "b", "c")["messages"], "chosen": "d", "rejected": "e"})
    spans = preview([path], glm, TextOptions(256, pack=False, pairs=True)).spans
    assert [text for text, is_trained in spans if is_trained] == ["</think>d<user>", "</think>e<user>"]
    [(text, _)] = preview([path], glm, TextOptions(256, pack=False, prompts=True)).spans
    assert text == "<user>a<bot></think>b<user>c<bot><think>"


def test_a_role_token_ends_an_answer_only_if_it_stops_generation(glm):
    path = write_records(glm.parent, chat("a", "b"))
    assert load_dataset([path], glm, TextOptions(256)).counts.trained_tokens == 3
    (glm / "generation_config.json").unlink()  # the cached tokens no longer apply
    with pytest.raises(ProgramError, match=pattern("text_template_role_stop", token="<user>")):
        load_dataset([path], glm, TextOptions(256))


@pytest.mark.parametrize(("record", "expected"), [(chat("a", "b"), "b<user>"), (REASONED, "r</think>b<user>")])
def test_a_think_block_that_was_never_opened_is_empty(glm, record, expected):
    arguments = [write_records(glm.parent, record)], glm, TextOptions(256, mask_empty_think=True)
    assert [text for text, is_trained in preview(*arguments).spans if is_trained] == [expected]
    assert load_dataset(*arguments).is_corrected_since_0_4 == (record is not REASONED)


def test_a_pair_that_differs_only_in_omitted_reasoning_is_reported(model):
    set_template(model, TEMPLATE.replace("m.content", "m.content.split('</think>')[-1]") + GENERATION_PROMPT)
    path = write_records(model.parent, {"prompt": "a", "chosen": "<think>b</think>c", "rejected": "<think>d</think>c"})
    notes = load_dataset([path], model, TextOptions(64, pack=False, pairs=True)).notes
    assert has_code("\n".join(notes), "text_pair_equal", count=1)


@pytest.mark.parametrize(("template", "is_open"), [(ROLE_TOKENS, True), (OBSERVATIONS, False)])
def test_rewards_see_special_think_tags_and_whether_the_prompt_has_one(glm, template, is_open):
    set_template(glm, template)
    data = load_dataset([write_records(glm.parent, chat("a"))], glm, TextOptions(64, pack=False, prompts=True))
    completion = [*map(Tokenizer.from_file(str(glm / "tokenizer.json")).token_to_id, ["b", "</think>", "c", "<user>"])]
    assert (data.decode(np.array(completion)), data.opens_reasoning(data.train[0].ids)) == ("b</think>c", is_open)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (TOOL_TURNS[1], 'f\n{"q": "<é>"}'),
        (TOOL_TURNS[1] | {"content": "b"}, '\nb<bot>f\n{"q": "<é>"}'),
        ({"role": "assistant", "metadata": "f", "content": '{"q": 1}'}, 'f\n{"q": 1}'),
        ({"role": "assistant", "metadata": "not a tool", "content": '{"q": 1}'}, '\n{"q": 1}'),
    ],
)
def test_tool_calls_take_the_form_of_glm_4_0414(glm, answer, expected):
    set_template(glm, OBSERVATIONS)
    messages = [*chat("a")["messages"], answer, {"role": "observation", "content": "7"}]
    record = {"tools": [{"name": "f"}], "messages": messages}
    assert render(glm, record) == f"f<user>\na<bot>«{expected}<tool>»\n7"
    data = load_dataset([write_records(glm.parent, record)], glm, TextOptions(256))
    assert data.is_corrected_since_0_4 == (answer.get("metadata") == "f")


def test_a_template_that_concatenates_arguments_gets_json_text(ctx, model):
    set_template(model, TEXT_ARGUMENTS)
    record = {"messages": TOOL_TURNS}
    assert '<assistant>«f{"q": "<é>"}<end>»' in render(model, record)
    path = write_records(model.parent, record)
    ctx.text_dataset(path, model, length=256)
    assert not ctx._hooks.data_marks
    ctx.text_dataset(path, model, length=256, skip_bad_records=True)  # earlier releases skipped the record
    assert "corrected prompts" in ctx._hooks.data_marks


def test_the_thinking_switch_of_deepseek_is_set(model):
    prompt = Prompt(chat("a")["messages"])
    set_template(model, "{% if not thinking is defined %}?{% else %}{{ thinking | int }}{% endif %}")
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    texts = [tokenizer.decode(ChatTokenizer(model, thinks=each).encode(prompt)) for each in (None, False, True)]
    assert texts == ["?", "0", "1"]
    set_template(model, "{{ messages[0].thinking is defined }}")
    with pytest.raises(ProgramError, match=pattern("generate_no_thinking")):
        ChatTokenizer(model, thinks=True)


def test_a_tokenizer_that_is_code_is_named(model):
    (model / "tokenizer.json").rename(model / "tiktoken.model")
    with pytest.raises(ProgramError, match=pattern("text_no_tokenizer")):
        render(model, chat("a", "b"))
    (model / "tokenizer_config.json").write_text('{"auto_map": {"AutoTokenizer": ["tokenization_a.A", null]}}')
    with pytest.raises(ProgramError, match=pattern("text_tokenizer_code", file="tiktoken.model")):
        render(model, chat("a", "b"))


@pytest.mark.endurance
@pytest.mark.parametrize("name", ["glm4moe", "glm4_7", "deepseekv3", "deepseekv3_v2", "deepseekv3_v4", "deepseekv3_v5"])
def test_published_templates_give_the_tokens_and_masks_of_trl(model, name):
    """TRL ships each published template, and a copy in which generation tags mark the tokens to train on."""
    torch_run.python()
    [folder] = torch_run.VENV.glob("lib/*/site-packages/trl/chat_templates")
    published, tagged = ((folder / f"{name}{suffix}.jinja").read_text() for suffix in ("", "_training"))
    stops = ["<|user|>", "<|observation|>"] if name.startswith("glm") else ["<｜end▁of▁sentence｜>"]  # noqa: RUF001
    add_tokens(model, ["<|assistant|>"], stops)
    calls = [{"messages": messages} for messages in (TOOL_TURNS, TOOL_TURNS[:2])]
    for record in (chat("a", "b"), chat("a", "b", "c", "d") | {"system": "S"}, REASONED, *calls):
        assert render(model, record, published) == render(model, record, tagged)
