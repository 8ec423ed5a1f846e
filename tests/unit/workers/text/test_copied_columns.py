"""Prompt columns that repeat the answer, and tasks whose prompts rightly contain it."""

import pytest

from tests.support.messages import has_code, pattern
from tests.unit.workers.text.conftest import write_records
from workers.common.errors import ProgramError
from workers.text.copied_columns import SAMPLE_RECORDS
from workers.text.dataset import TextOptions, preview
from workers.text.prompts import describe_prompts, read_prompts
from workers.text.tokenizer import Tokenizer

SQL = {"question": "Q#?", "query": "SELECT #;", "answer": "select  #"}


def create_records(fields, count=4):
    return [{name: text.replace("#", str(number)) for name, text in fields.items()} for number in range(count)]


@pytest.mark.parametrize(
    ("fields", "prompt", "copied"),
    [
        (SQL, "Q0?", "query"),
        (SQL | {"answer": "```sql\nSELECT #\n```", "context": "T"}, "Q0?\nT", "query"),
        ({"problem": "Q#?", "context": "A#", "solution": "A#"}, "Q0?", "context"),
        ({"question": "Q#?", "prompt": "Question: Q#?\nAnswer: A#", "answer": "A#"}, "Q0?", "prompt"),
        ({"question": "Q#?", "context": "Name: Ann#", "answer": "Ann#"}, "Q0?\nName: Ann0", None),
        ({"question": "Q#?", "input": "A: wren\nB: trout", "answer": "trout"}, "Q0?\nA: wren\nB: trout", None),
        ({"instruction": "Fix", "query": "it is #", "output": "It is #."}, "Fix\nit is 0", None),
        ({"instruction": "Fix", "input": "a#", "prompt": "Fix a#: A#", "output": "A#"}, "Fix\na0", None),
        ({"question": "Q#?", "input": "#", "answer": "#", "output": "Because"}, "Q0?\n0", None),
    ],
)
def test_only_a_column_that_gives_the_answer_away_is_left_out(tmp_path, fields, prompt, copied):
    prompts = read_prompts(write_records(tmp_path, *create_records(fields)))
    assert prompts[0].text == prompt
    notes = "\n".join(describe_prompts(prompts))
    assert has_code(notes, "text_columns_copied", count=4, fields=copied or ".*") == bool(copied)


def test_the_majority_decides_for_the_whole_file(tmp_path):
    other = SQL | {"query": "hint"}
    records = [{"question": "Q"}, *create_records(SQL, SAMPLE_RECORDS), other, {"query": "alone"}]
    assert [each.text for each in read_prompts(write_records(tmp_path, *records))[-2:]] == ["Q#?", "alone"]
    assert read_prompts(write_records(tmp_path, SQL, other))[0].text == "Q#?\nSELECT #;"
    with pytest.raises(ProgramError, match=pattern("generate_no_prompt")):
        read_prompts(write_records(tmp_path, SQL, SQL | {"question": None}))


@pytest.mark.parametrize("options", [{}, {"pairs": True}, {"prompts": True}])
def test_each_objective_leaves_the_column_out_and_marks_its_data(ctx, model, options):
    records = create_records(SQL)
    for record in records if "pairs" in options else ():
        record |= {"chosen": [{"role": "assistant", "content": record.pop("answer")}], "rejected": "no"}
    data = ctx.text_dataset(write_records(model.parent, *records), model, length=64, pack=False, **options)
    sample = data.train[0]
    ids = sample.ids if "prompts" in options else sample[0].ravel()
    assert Tokenizer(model).decode(ids.tolist()).startswith("<s><user>Q0?<end>")
    assert has_code("\n".join(data.notes), "text_columns_copied", count=4, fields="'query'")
    assert ctx._hooks.data_marks == {"copied answers removed"}


def test_a_renamed_column_stays_and_rewards_get_a_removed_one(model):
    def read_sample(fields, **options):
        path = write_records(model.parent, *create_records(fields))
        return preview([path], model, TextOptions(64, pack=False, prompts=True, **options)).prompts[0]

    assert read_sample(SQL).columns["query"] == "SELECT 0;"
    assert read_sample(SQL, rename_columns={"query": "context"}).text == "Q0?\nSELECT 0;"
    assert read_sample({"instruction": "Q#?", "prompt": "Q#? Output: A#", "output": "A#"}).text == "Q0?"
