"""Jobs on records in the shapes of public datasets train on exactly the expected text.

The model's layer is zero, so NumPy can compute the first loss and gradient from the expected spans alone. DPO's first
loss is ln 2 with any mask, but its gradient depends on the mask of every token pair that the two sides do not share.
"""

import json
import re

import numpy as np
import pytest
from safetensors.numpy import save_file
from tokenizers import Tokenizer

from tests.support.datasets.tiny_chat_model import CONFIG, WIDTH, create_weights
from tests.support.messages import has_code
from tests.support.ranks.runs import train
from tests.unit.workers.text.conftest import write_records, write_tokenizer
from tests.unit.workers.text.test_public_datasets import DATASETS, DOCUMENTED, parse_flags
from workers.recipes.finetune import FOLDER

pytestmark = [pytest.mark.mindspore, pytest.mark.slow]
VOCABULARY = 300
EPSILON = 1e-6
DPO_BETA = 0.1
EMBEDDING, HEAD = np.random.default_rng(0).standard_normal((2, VOCABULARY, WIDTH), np.float32)


def write_bigram_model(folder):
    write_tokenizer(folder)
    config = CONFIG | {"vocab_size": VOCABULARY, "tie_word_embeddings": False, "rms_norm_eps": EPSILON}
    (folder / "config.json").write_text(json.dumps(config))
    weights = {name: np.full_like(value, "norm" in name) for name, value in create_weights().items()}
    save_file(weights | {"model.embed_tokens.weight": EMBEDDING, "lm_head.weight": HEAD}, folder / "model.safetensors")
    return folder


def list_trained_bigrams(model, text):
    """Return the tokens of the text in «», and the token before each."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.no_truncation()
    spans = [tokenizer.encode(span, add_special_tokens=False).ids for span in re.split("[«»]", text)]
    ids = np.array([token for span in spans for token in span])
    trained = np.flatnonzero([index % 2 for index, span in enumerate(spans) for _ in span])
    return ids[trained - 1], ids[trained]


def compute_cross_entropy(inputs, targets):
    """Return the mean cross-entropy, and the gradient of its sum with respect to the head."""
    hidden = EMBEDDING[inputs].astype(float)
    hidden /= np.sqrt((hidden**2).mean(1, keepdims=True) + EPSILON)
    probabilities = np.exp(hidden @ HEAD.T)
    probabilities /= probabilities.sum(1, keepdims=True)
    labels = np.eye(VOCABULARY)[targets]
    return -np.log(probabilities[labels == 1]).mean(), (probabilities - labels).T @ hidden


def compute_first_step(model, expected):
    """Return the loss and the gradient norm for one document, or for a chosen and a rejected one."""
    first, *rejected = (list_trained_bigrams(model, f"<s>{text}") for text in expected.split("<s>")[1:])
    loss, gradient = compute_cross_entropy(*first)
    if not rejected:
        return loss, np.linalg.norm(gradient) / len(first[1])
    return np.log(2), DPO_BETA / 2 * np.linalg.norm(gradient - compute_cross_entropy(*rejected[0])[1])


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", DATASETS)
def test_the_first_step_covers_exactly_the_answers(tmp_path, name):
    records, expected = DATASETS[name]
    model = write_bigram_model(tmp_path / "model")
    options = parse_flags(DOCUMENTED[name])
    params = {"model": str(model), "data": str(write_records(tmp_path, *records)), "validation": 0, **options}
    params |= {"lora": 1, "lora_head": True}  # the adapters of a zero layer have no gradient
    spec = {"params": params, "epochs": 1, "shards": 1, "shard_batch": 1, "execution": "eager"}

    [report] = train(FOLDER, 1, tmp_path / "run", **spec).reports

    found = report.metrics["loss"], report.metrics["gradient_norm"]
    assert (report.step, found) == (1, pytest.approx(compute_first_step(model, expected), rel=1e-5))
    assert has_code("\n".join(report.notes), "text_skipped") == (len(records) > 1)
    assert ("record options" in report.numeric_class["data"]) == bool(options.keys() - {"objective"})
