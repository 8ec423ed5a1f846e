"""Token ids and loss masks of packed samples, compared with transformers for each record schema and file format.

The reference is PreTrainedTokenizerFast, which runs tokenizer.json unchanged. AutoTokenizer in transformers 5 drops
SmolLM2's digit pre-tokenizer, so it splits whitespace before a digit differently. Those conversations are counted. With
the file's pre-tokenizer put back, AutoTokenizer must match in every conversation.
"""

import csv
import json
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import pyarrow.parquet

from benchmarks.finetuning.workload import PEERS, SEED, TIMEOUT, Workload
from benchmarks.peers.torch_run import run_torch
from benchmarks.report import Json, Report
from benchmarks.service import Service
from workers.text.dataset import Samples, TextOptions, load_dataset

CHATS = 300
LENGTH = 4096
EDGE_CASES = [
    "你好，这是一个问题。",
    "naïve café 👩‍💻",
    "\n\nleading",
    "trailing \n",
    "assistant\n",
    'a;"b",\tc',
    "x =  12\n\n3.",
]
SPEAKERS = {"system": "system", "user": "human", "assistant": "gpt"}


def compare_tokenization(service: Service, workload: Workload, report: Report) -> None:
    """Count the conversations whose ids and labels equal the reference."""
    chats = create_chats()
    path = workload.scratch / "reference-chats.json"
    path.write_text(json.dumps(chats))
    result = run_torch(str(PEERS / "chat_tokens.py"), 1, [f"--model={workload.model}", f"--chats={path}"], TIMEOUT)
    expected, auto, repaired = (
        Counter((tuple(ids), (*labels[1:], -100)) for ids, labels in result[name])
        for name in ("fast", "auto", "repaired")
    )
    for name, file in write_files(workload.scratch, chats).items():
        found = Counter(unpack_documents(load_dataset([file], workload.model, TextOptions(LENGTH)).train))
        equal = f"{(found & expected).total()} of {CHATS} chats"
        report.goal(f"{name}: token ids and loss masks equal PreTrainedTokenizerFast's", equal, found == expected)
    report.row("chats with AutoTokenizer's token ids and loss masks", (found & auto).total(), CHATS, "")
    equal = f"{(found & repaired).total()} of {CHATS} chats"
    report.goal(
        "token ids and loss masks equal AutoTokenizer's with the file's pre-tokenizer", equal, found == repaired
    )


def create_chats() -> list[list[Json]]:
    """Return conversations of one to three turns, half of them with a system message."""
    rng = random.Random(SEED)
    chats = []
    paragraphs = [text[:400] for name in sorted(topics) for text in topics[name].split("\n\n") if text.strip()]
    for index in range(CHATS):
        roles = ["system"] * (index % 2) + ["user", "assistant"] * (1 + index % 3)
        chats.append([{"role": role, "content": rng.choice(rng.choice([paragraphs, EDGE_CASES]))} for role in roles])
    return chats


def write_files(folder: Path, chats: list[list[Json]]) -> dict[str, Path]:
    """Write the same conversations in each schema."""
    lines, array, table, parquet = (folder / f"schema.{suffix}" for suffix in ("jsonl", "json", "csv", "parquet"))
    lines.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    turns = [[{"from": SPEAKERS[item["role"]], "value": item["content"]} for item in chat] for chat in chats]
    pyarrow.parquet.write_table(pyarrow.table({"conversations": turns}), parquet)
    rows = [flatten_chat(chat) for chat in chats]
    alpaca = [dict(zip(("system", "history", "instruction", "output"), row, strict=True)) for row in rows]
    array.write_text(json.dumps(alpaca, indent=2, ensure_ascii=False), "utf-8-sig")
    with table.open("w", encoding="gb18030", newline="") as file:
        csv.writer(file, delimiter=";").writerows([("system", "history", "prompt", "completion"), *rows])
    return {"messages, JSONL": lines, "ShareGPT, Parquet": parquet, "Alpaca, JSON": array, "completions, CSV": table}


def flatten_chat(chat: list[Json]) -> tuple[str, list[list[str]], str, str]:
    """Return the system message, the history, the last prompt and its answer."""
    texts = [item["content"] for item in chat]
    system = texts.pop(0) if chat[0]["role"] == "system" else ""
    return system, [texts[index : index + 2] for index in range(0, len(texts) - 2, 2)], texts[-2], texts[-1]


def unpack_documents(samples: Samples) -> Iterator[tuple[tuple[int, ...], tuple[int, ...]]]:
    """Yield the ids and labels of each document, without the padding."""
    for ids, positions, labels in samples:
        for part in np.split(np.stack([ids, labels]), np.flatnonzero(positions == 0), axis=1):
            if part.shape[1] > 1:
                yield tuple(part[0].tolist()), tuple(part[1].tolist())
