"""Dataset folders and split expressions, and the recording of what the `datasets` library selects from them.

To record them again, run this file with a Python that has `datasets`, and with HF_HUB_OFFLINE=1.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

RECORDING = Path(__file__).with_suffix(".json")
CARD = """---
configs:
- config_name: en
  data_files:
  - split: train
    path: [en/z.jsonl, "en/*/part-*"]
  - split: held
    path: ./en/held.jsonl
- config_name: 中文
  data_dir: zh
  default: true
- config_name: all
  data_files: "**/*.jsonl"
---
# A dataset
"""
CARD_FILES = "en/z.jsonl en/held.jsonl en/a/part-2.jsonl en/a/part-10.jsonl zh/train.jsonl zh/dev.jsonl README.md"
LAYOUTS = {
    "no keywords": ("b.jsonl a/c.json B.jsonl pretrain.jsonl", None),
    "shards": ("data/sft-00001-of-00002.parquet data/sft-00000-of-00002-ab.parquet train.parquet", None),
    "keywords in files": ("my_train.csv train-1.csv val1.csv x.eval.csv rest.csv", None),
    "keywords in folders": ("training2/x/a.jsonl en/dev/b.jsonl test.jsonl", None),
    "metadata": ("a.json config.json dataset_infos.json .b.json .c/d.json __e/f.json LICENSE g.py", None),
    "most common format": ("a.csv b.csv c.parquet d.txt", None),
    "tie": ("train.jsonl train.parquet train.csv", None),
    "compression": ("a.jsonl.gz b.json c.txt", None),
    "annotations": ("a.csv metadata.jsonl", None),
    "default configuration": (CARD_FILES, None),
    "declared splits": (CARD_FILES, "en"),
    "declared pattern": (CARD_FILES, "all"),
}
SIZES = {"train": {"a": 100, "b": 7, "c": 43}, "test": {"d": 10}}
SLICES = [
    *("train", "train[:100]", "train[:101]", "train[99:108]", "train[107:]", "train[:1_000]", "train[-50:-2]"),
    *("train[:1%]", "train[:3%]", "train[5%:67%]", "train[-7%:]", "test[25%:35%]", "train[0:2%]"),
    *("train[:71%](pct1_dropremainder)", "test + train[:2]+test[-1:]"),
]


def write_layout(folder, files):
    for name in files.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(CARD if name == "README.md" else "{}", "utf-8")
    return folder


def record():
    from datasets import ReadInstruction, load_dataset_builder

    recorded = {}
    for name, (files, config) in LAYOUTS.items():
        with TemporaryDirectory() as scratch:
            folder = write_layout(Path(scratch).resolve(), files)
            found = load_dataset_builder(str(folder), config).config.data_files.items()
            recorded[name] = {str(split): [str(Path(x).relative_to(folder)) for x in paths] for split, paths in found}
    totals = {split: sum(sizes.values()) for split, sizes in SIZES.items()}
    for expression in SLICES:
        parts = ReadInstruction.from_spec(expression).to_absolute(totals)
        recorded[expression] = [[part.splitname, part.from_, part.to] for part in parts]
    lines = (f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in recorded.items())
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    record()
