"""Chat templates that omit a part of a conversation in some positions only."""

import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import GENERATION_PROMPT, chat, list_codes, write_records
from workers.text.dataset import TextOptions, preview
from workers.text.sandbox import TemplateSandbox

pytestmark = pytest.mark.slow
TURNS = (
    "{{ tools | tojson if tools and messages[0].role != 'system' }}"
    "{% for m in messages if m.role != 'system' %}<{{ m.role }}>"
    "{{ messages[0].content if loop.last and m.role == 'user' and messages[0].role == 'system' }}"
    "{{ m.tool_calls[0].function.name if m.tool_calls else m.content.split('</think>')[-1] }}<end>{% endfor %}"
) + GENERATION_PROMPT
"""Like Mistral's, it writes the system message only in a final user message. Like Llama 3.1's, it has no text beside a
tool call. It also drops reasoning, a second call, and the tools of a conversation with a system message."""
USER = {"role": "user", "content": "Hello."}
TOOLS = {"tools": [{"name": "lookup", "description": "Find a word."}]}


def with_system(system, *texts):
    return {"messages": [{"role": "system", "content": system}, *chat(*texts)["messages"]]}


def with_calls(text, *names):
    return {"messages": [USER, {"role": "assistant", "content": text, "tool_calls": [{"name": x} for x in names]}]}


def test_the_verdict_on_a_record_does_not_depend_on_the_others(ctx, model):
    kept = [with_system("In French.", "Hello.", "Bonjour.", "Thanks."), with_calls("", "lookup") | TOOLS]
    dropped = [
        with_system("In French.", "Hello.", "Bonjour."),
        with_system("In French.", "In French. Hello.", "Bonjour."),  # the text occurs, but in another message
        with_system("user", "Hello.", "Bonjour."),  # the template itself writes this text
        with_system("In French.", "Use lookup.", "Bonjour.", "Thanks.") | TOOLS,
        with_calls("", "lookup", "lookup"),
    ]
    for records, lines in ((kept + dropped, [3, 4, 5, 6, 7]), (dropped[::-1] + kept, [1, 2, 3, 4, 5])):
        path = write_records(model.parent, *records)
        data = ctx.text_dataset(path, model, length=256, template=TURNS, skip_bad_records=True)
        assert data.skipped == {"data.jsonl": lines}
    assert has_code(data.notes[2], "text_template_omits", field="tool_calls")
    assert "corrected prompts" in ctx._hooks.data_marks


def test_text_beside_a_call_gets_a_note_but_escaped_text_does_not(model):
    records = with_calls("", "lookup"), with_calls("One moment.", "lookup"), chat('Say "a".', "Done.")
    template = TURNS.replace("[-1] }}", "[-1] | replace('\"', '&quot;') }}")
    notes = preview([write_records(model.parent, *records)], model, TextOptions(256, template=template)).notes
    assert list_codes(notes) == ["text_call_text_omitted", "text_template_replaced"]
    assert has_code(notes[1], "text_call_text_omitted", count=1, where=pattern("text_line", line=2))


def test_ordinary_records_need_no_further_rendering(model, monkeypatch):
    counts = []
    render = TemplateSandbox.render
    monkeypatch.setattr(
        TemplateSandbox, "render", lambda self, *calls: counts.append(len(calls)) or render(self, *calls)
    )
    records = (
        chat("Hello.", "a"),
        with_calls("", "lookup") | TOOLS,
        chat("Why?", "<think>Hmm.</think>So.", "Oh.", "Yes."),
    )
    records[1]["messages"].append({"role": "tool", "name": "lookup", "content": "Found."})
    found = preview([write_records(model.parent, *records)], model, TextOptions(256, template=TURNS))
    assert "text_earlier_reasoning_omitted" in list_codes(found.notes)
    assert set(counts) == {2}
