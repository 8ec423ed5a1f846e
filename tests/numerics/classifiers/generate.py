"""Generates tiny BERT and ResNet fixtures: `.venv-torch/bin/python -m tests.numerics.classifiers.generate`.

NAME.npz holds the weights after transformers or timm has trained three full-batch steps on the example's sample.
"""

import csv
import json
from pathlib import Path

import numpy as np
import torch
import transformers
from PIL import Image
from safetensors.torch import save_file

from tests.numerics.classifiers.reference import import_timm

FOLDER = Path(__file__).parent
EXAMPLES = Path(__file__).parents[3] / "examples"


def train(name, model, forward, labels, decay, warmup, clip_norm):
    optimizer = torch.optim.AdamW(model.train().parameters(), 0.01)
    schedule = transformers.get_scheduler(decay, optimizer, warmup, 3)
    for _ in range(3):
        (loss := torch.nn.functional.cross_entropy(forward(), torch.tensor(labels))).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    np.savez(FOLDER / name, loss=loss.item(), **{key: value.numpy() for key, value in model.state_dict().items()})


def generate_bert():
    _, *rows = csv.reader((EXAMPLES / "bert" / "reviews.csv").read_text().splitlines())
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "a", "was", "is", "i", "we", "great", "bad", "."]
    tokenizer = transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)})
    sizes = {"hidden_size": 12, "num_attention_heads": 3, "intermediate_size": 7, "max_position_embeddings": 9}
    sizes |= {"vocab_size": len(words), "num_hidden_layers": 2, "id2label": {0: "negative", 1: "positive"}}
    config = transformers.BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    model = transformers.BertForSequenceClassification(config)
    for name, parameter in model.named_parameters():
        parameter.data.normal_(float(name.endswith("LayerNorm.weight")), 0.3)
    config.save_pretrained(FOLDER / "bert")
    tokenizer.save_pretrained(FOLDER / "bert")
    save_file(model.state_dict(), FOLDER / "bert" / "model.safetensors")
    inputs = tokenizer([text for text, _ in rows], padding=True, truncation=True, max_length=9, return_tensors="pt")
    train("bert", model, lambda: model(**inputs).logits, [int(row[1] == "positive") for row in rows], "linear", 1, 1)


def generate_resnet():
    paths = sorted((EXAMPLES / "resnet" / "shapes").glob("*/*.png"))
    classes = sorted({path.parent.name for path in paths})
    sizes = {"layers": [2, 1, 1, 1], "channels": [3, 5, 3, 4]}
    model = import_timm().create_model("resnet50", num_classes=3, zero_init_last=False, **sizes)
    settings = {"input_size": [3, 32, 32], "crop_pct": 0.875, "mean": [0.5, 0.4, 0.3], "std": [0.2, 0.3, 0.4]}
    config = {"architecture": "resnet50", "model_args": sizes, "label_names": classes, "pretrained_cfg": settings}
    (FOLDER / "resnet").mkdir(exist_ok=True)
    (FOLDER / "resnet" / "config.json").write_text(json.dumps(config) + "\n")
    save_file(model.state_dict(), FOLDER / "resnet" / "model.safetensors")
    pixels = np.stack([Image.open(path).convert("RGB").resize((48, 36)).crop((8, 2, 40, 34)) for path in paths])
    images = torch.tensor((pixels / 255 - settings["mean"]) / settings["std"]).permute(0, 3, 1, 2).float().contiguous()
    train("resnet", model, lambda: model(images), [classes.index(path.parent.name) for path in paths], "cosine", 0, 1e9)


torch.manual_seed(0)
torch.set_num_threads(1)
generate_bert()
generate_resnet()
