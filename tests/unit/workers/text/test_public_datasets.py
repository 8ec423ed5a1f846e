"""The trained text of records in the shapes of public datasets, with the options that the reference lists for them.

The records are invented. docs/reference/data-formats.md gives the source of each column layout.
"""

import re

import pytest

from service.settings import ROOT
from tests.unit.workers.text.conftest import write_records
from workers.recipes.finetune.objectives import select_objective
from workers.recipes.finetune.parsing import read_params
from workers.text.dataset import TextOptions, preview

pytestmark = pytest.mark.slow
TABLE_ROW = re.compile(r"^\| \[([\w.-]+/[\w.-]+)\]\(https.*\| (?:`(.*)`|None) \|$", re.MULTILINE)
DOCUMENTED = dict(TABLE_ROW.findall((ROOT / "docs/reference/data-formats.md").read_text("utf-8")))
MODERATION = {"language": "English", "redacted": False, "toxic": False}
TRANSCRIPT = "\n\nHuman: Hi\n\nAssistant: Hello\n\nHuman: Plan a day.\n\nKeep it short.\n\nAssistant:"
DATASETS = {
    "YeungNLP/firefly-train-1.1M": (
        [{"kind": "Couplet", "input": "上联：春风绿两岸", "target": "下联：秋月照一江"}],
        "<s><user>上联：春风绿两岸<end>\n<assistant>«下联：秋月照一江<end>»\n",
    ),
    "shibing624/AdvertiseGen": (
        [{"content": "类型#帽*颜色#蓝", "summary": "一顶清爽的蓝帽。"}],
        "<s><user>类型#帽*颜色#蓝<end>\n<assistant>«一顶清爽的蓝帽。<end>»\n",
    ),
    "wangrui6/Zhihu-KOL": (
        [{"INSTRUCTION": "如何早起？", "RESPONSE": "早睡。", "SOURCE": "Zhihu", "METADATA": '{"upvotes": "3"}'}],
        "<s><user>如何早起？<end>\n<assistant>«早睡。<end>»\n",
    ),
    "FreedomIntelligence/medical-o1-reasoning-SFT": (
        [{"Question": "口渴怎么办？", "Complex_CoT": "可能缺水。", "Response": "喝水。"}],
        "<s><user>口渴怎么办？<end>\n<assistant>«<think>\n可能缺水。\n</think>\n\n喝水。<end>»\n",
    ),
    "Congliu/Chinese-DeepSeek-R1-Distill-data-110k": (
        [{"input": "三加四？", "content": "七。", "reasoning_content": "3+4=7\n", "repo_name": "x", "score": 9}],
        "<s><user>三加四？<end>\n<assistant>«<think>\n3+4=7\n</think>\n\n七。<end>»\n",
    ),
    "codefuse-ai/CodeExercise-Python-27k": (
        [
            {
                "chat_rounds": [
                    {"role": "human", "content": "求和"},
                    {"role": "bot", "content": "sum(x)", "chat_round_id": 1},
                ]
            }
        ],
        "<s><user>求和<end>\n<assistant>«sum(x)<end>»\n",
    ),
    "iamtarun/python_code_instructions_18k_alpaca": (
        [
            {
                "instruction": "Sum.",
                "input": "",
                "output": "sum(x)",
                "prompt": "### Instruction:\nSum.\n\n### Output:\nsum(x)",
            }
        ],
        "<s><user>Sum.<end>\n<assistant>«sum(x)<end>»\n",
    ),
    "pleisto/wikipedia-cn-20230720-filtered": ([{"completion": "长江很长。"}], "<s>«长江很长。</s>»"),
    "CohereForAI/aya_collection": (
        [{"inputs": "Wie spät?", "targets": "Drei Uhr.", "language": "deu"}],
        "<s><user>Wie spät?<end>\n<assistant>«Drei Uhr.<end>»\n",
    ),
    "HuggingFaceTB/cosmopedia": (
        [{"prompt": "Explain rain.", "text": "Clouds condense."}],
        "<s><user>Explain rain.<end>\n<assistant>«Clouds condense.<end>»\n",
    ),
    "gretelai/synthetic_text_to_sql": (
        [
            {
                "id": 1,
                "sql_prompt": "All a?",
                "sql_context": "CREATE TABLE t (a)",
                "sql": "SELECT a",
                "sql_explanation": "x",
            }
        ],
        "<s><user>All a?\nCREATE TABLE t (a)<end>\n<assistant>«SELECT a<end>»\n",
    ),
    "allenai/WildChat-1M": (
        [
            {
                "conversation": [
                    {"role": role, "content": text} | MODERATION
                    for role, text in zip(("user", "assistant") * 2, ("Hi", "Hello", "Bye", "Take care"), strict=True)
                ],
                "turn": 2,
                **MODERATION,
            }
        ],
        "<s><user>Hi<end>\n<assistant>«Hello<end>»\n<user>Bye<end>\n<assistant>«Take care<end>»\n",
    ),
    "Anthropic/hh-rlhf": (
        [
            {"chosen": f"{TRANSCRIPT} Well.\n\nAssistant: Walk.", "rejected": f"{TRANSCRIPT} Well.\n\nAssistant: No."},
            {"chosen": f"{TRANSCRIPT} Walk.", "rejected": f"{TRANSCRIPT} No."},
        ],
        "<s><user>Hi<end>\n<assistant>Hello<end>\n<user>Plan a day.\n\nKeep it short.<end>\n<assistant>«Walk.<end>»\n"
        "<s><user>Hi<end>\n<assistant>Hello<end>\n<user>Plan a day.\n\nKeep it short.<end>\n<assistant>«No.<end>»\n",
    ),
    "AI-ModelScope/hh_rlhf_cn": (
        [
            {
                "context": [
                    {"role": role, "text": text}
                    for role, text in (("human", "早"), ("assistant", "嗨"), ("human", "在吗"))
                ],
                "chosen": {"role": "assistant", "text": "在。"},
                "rejected": {"role": "assistant", "text": "不。"},
            }
        ],
        "<s><user>早<end>\n<assistant>嗨<end>\n<user>在吗<end>\n<assistant>«在。<end>»\n"
        "<s><user>早<end>\n<assistant>嗨<end>\n<user>在吗<end>\n<assistant>«不。<end>»\n",
    ),
    "shibing624/medical": (
        [{"question": "困了？", "response_chosen": "休息。", "response_rejected": "忍着。"}],
        "<s><user>困了？<end>\n<assistant>«休息。<end>»\n<s><user>困了？<end>\n<assistant>«忍着。<end>»\n",
    ),
    "shareAI/DPO-zh-en-emoji": (
        [{"question": "你好", "answer_zh": "你好😀", "answer_en": "Hi😀"}],
        "<s><user>你好<end>\n<assistant>«你好😀<end>»\n<s><user>你好<end>\n<assistant>«Hi😀<end>»\n",
    ),
    "lvwerra/stack-exchange-paired": (
        [
            {
                "qid": 7,
                "question": "Sort?",
                "date": "2020/01/02",
                "metadata": ["u"],
                "response_j": "sorted",
                "response_k": "no",
            }
        ],
        "<s><user>Sort?<end>\n<assistant>«sorted<end>»\n<s><user>Sort?<end>\n<assistant>«no<end>»\n",
    ),
}


def parse_flags(line):
    """Return the recipe's params for command-line flags."""
    params = {}
    for flag in line.split("--")[1:]:
        name, *values = flag.split()
        params[name.replace("-", "_")] = values[0] if values else True
    return params


def test_the_reference_lists_the_tested_datasets():
    assert list(DOCUMENTED) == list(DATASETS)


@pytest.mark.sample(6)
@pytest.mark.parametrize("name", DATASETS)
def test_only_the_answers_are_trained(model, tmp_path, name):
    records, expected = DATASETS[name]
    params = read_params({"model": str(model), "data": "data.jsonl", **parse_flags(DOCUMENTED[name])})
    options = TextOptions(**select_objective(params).select_text_options(vocab_size=300, batch=1))
    found = preview([write_records(tmp_path, *records)], model, options)
    assert "".join(f"«{text}»" if is_trained else text for text, is_trained in found.spans) == expected
    assert found.counts.skipped == len(records) - 1
