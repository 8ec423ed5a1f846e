"""Fine-tunes a pretrained BERT to classify texts. See job.yaml for the parameters."""

import json
from types import SimpleNamespace
from unicodedata import normalize

import numpy as np
from mindspore import nn, ops
from mindspore.common.initializer import Normal
from safetensors import safe_open
from tokenizers import Tokenizer

SUPPORTED = {"model_type": "bert", "hidden_act": "gelu", "position_embedding_type": "absolute", "is_decoder": False}


class Layers:
    """Creates layers, and binds their weights to the names in the pretrained file."""

    def __init__(self, ctx, config, stored):
        self.bind, self.config = ctx.bind_weight, config
        self.norm_names = ("gamma", "beta") if "bert.embeddings.LayerNorm.gamma" in stored else ("weight", "bias")

    def dense(self, name, inputs, outputs):
        layer = nn.Dense(inputs, outputs, Normal(0.02), "zeros")
        self.bind(f"{name}.weight", layer.weight)
        self.bind(f"{name}.bias", layer.bias)
        return layer

    def norm(self, name):
        layer = nn.LayerNorm((self.config.hidden_size,), epsilon=self.config.layer_norm_eps)
        for suffix, weight in zip(self.norm_names, (layer.gamma, layer.beta)):
            self.bind(f"{name}.LayerNorm.{suffix}", weight)
        return layer

    def embedding(self, name, rows):
        layer = nn.Embedding(rows, self.config.hidden_size)
        self.bind(f"bert.embeddings.{name}_embeddings.weight", layer.embedding_table)
        return layer


class EncoderLayer(nn.Cell):
    def __init__(self, make, config, name):
        super().__init__()
        width, self.heads = config.hidden_size, config.num_attention_heads
        for projection in ("query", "key", "value"):
            setattr(self, projection, make.dense(f"{name}.attention.self.{projection}", width, width))
        self.output = make.dense(f"{name}.attention.output.dense", width, width)
        self.up = make.dense(f"{name}.intermediate.dense", width, config.intermediate_size)
        self.down = make.dense(f"{name}.output.dense", config.intermediate_size, width)
        self.norm1, self.norm2 = make.norm(f"{name}.attention.output"), make.norm(f"{name}.output")
        self.dropout1, self.dropout2 = (nn.Dropout(p=config.hidden_dropout_prob) for _ in range(2))
        self.attention_dropout = nn.Dropout(p=config.attention_probs_dropout_prob)

    def split_heads(self, x):
        return x.reshape(x.shape[0], x.shape[1], self.heads, -1).swapaxes(1, 2)

    def construct(self, x, padding):
        query, key, value = [self.split_heads(y) for y in (self.query(x), self.key(x), self.value(x))]
        scores = ops.bmm(query, key.swapaxes(2, 3)) * key.shape[3] ** -0.5 + padding
        heads = ops.bmm(self.attention_dropout(ops.softmax(scores)), value)
        x = self.norm1(x + self.dropout1(self.output(heads.swapaxes(1, 2).reshape(x.shape))))
        hidden = self.up(x)
        hidden = hidden * 0.5 * (1 + ops.erf(hidden * 0.5**0.5))  # exact GELU; nn.GELU approximates by default
        return self.norm2(x + self.dropout2(self.down(hidden)))


class Bert(nn.Cell):
    def __init__(self, make, config, classes):
        super().__init__()
        self.words = make.embedding("word", config.vocab_size)
        self.positions = make.embedding("position", config.max_position_embeddings)
        self.types = make.embedding("token_type", config.type_vocab_size)
        self.norm = make.norm("bert.embeddings")
        names = [f"bert.encoder.layer.{index}" for index in range(config.num_hidden_layers)]
        self.layers = nn.CellList([EncoderLayer(make, config, name) for name in names])
        self.pooler = make.dense("bert.pooler.dense", config.hidden_size, config.hidden_size)
        self.classifier = make.dense("classifier", config.hidden_size, classes)
        self.dropout1, self.dropout2 = (nn.Dropout(p=config.hidden_dropout_prob) for _ in range(2))

    def construct(self, ids, mask):
        x = self.words(ids) + self.types(ops.zeros_like(ids)) + self.positions(ops.arange(ids.shape[1]))
        x, padding = self.dropout1(self.norm(x)), (mask.float().reshape(len(ids), 1, 1, -1) - 1) * 1e9
        for layer in self.layers:
            x = layer(x, padding)
        return self.classifier(self.dropout2(ops.tanh(self.pooler(x[:, 0]))))


def read_rows(ctx, path, columns):
    spellings = {}
    for record in ctx.records(path, columns):
        text, label = (record.text(column).strip() for column in columns)
        if not (text and label):
            raise ValueError(f"{record.location}: field {columns[bool(text)]} is empty; fill it, or remove the record")
        if (first := spellings.setdefault(normalize("NFKC", label).lower().rstrip("."), label)) != label:
            raise ValueError(f"{record.location}: label {label!r} is also spelled {first!r}; use one spelling")
        yield text, label


def tokenize(ctx, folder, texts, length):
    """Return token ids and attention masks, padded to the longest text."""
    tokenizer = Tokenizer.from_str((folder / "tokenizer.json").read_text("utf-8"))
    tokenizer.enable_truncation(length)
    tokenizer.enable_padding(length=length)
    (ids, mask), truncated = np.zeros((2, len(texts), length), np.int32), 0
    for row, encoding in enumerate(map(tokenizer.encode, texts)):
        ids[row], mask[row] = encoding.ids, encoding.attention_mask
        truncated += bool(encoding.overflowing)
    ctx.log(f"{truncated} of {len(texts)} texts are truncated to {length} tokens")
    return ids[:, mask.any(0)], mask[:, mask.any(0)]


def sum_metrics(logits, labels):
    return (logits.argmax(1) == labels).float().sum(), ops.cross_entropy(logits, labels, reduction="sum")


def build(ctx):
    params = ctx.params
    texts, names = zip(*read_rows(ctx, params["data"], params["columns"]))
    classes = sorted(set(names), key=lambda name: name.zfill(20) if name.isdigit() else name)
    labels = np.array([classes.index(name) for name in names], np.int32)
    if len(classes) < 2 or not 0 <= params["validation"] < 1:
        raise ValueError(f"need 2+ labels and 0 <= params.validation < 1, not {classes} and {params['validation']}")
    id2label = {str(index): name for index, name in enumerate(classes)}
    ctx.log(f"texts per label: {dict(zip(classes, np.bincount(labels).tolist()))}")

    base = ctx.pretrained(params["model"], params.get("revision"))
    given = json.loads((base.folder / "config.json").read_bytes())
    for name, value in SUPPORTED.items():
        if given.get(name, value) != value:
            raise ValueError(f"{base.name}: {name} is {given[name]!r}, but this program implements only {value!r}")
    config, stored = SimpleNamespace(**given), safe_open(base.folder / "model.safetensors", "numpy").keys()
    length = min(params["length"], config.max_position_embeddings)
    samples = list(zip(*tokenize(ctx, base.folder, texts, length), labels))
    np.random.default_rng(ctx.seed).shuffle(samples)
    held_out = int(np.ceil(params["validation"] * len(samples)))

    head = {"architectures": ["BertForSequenceClassification"], "problem_type": "single_label_classification"}
    head |= {"id2label": id2label, "label2id": {name: int(index) for index, name in id2label.items()}}
    return ctx.Program(
        network=Bert(Layers(ctx, config, stored), config, len(classes)),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda weights: ctx.AdamW(weights, ctx.lr_schedule(float(params["learning_rate"]), 0.1, "linear")),
        clip_norm=1.0,
        dataset=samples[held_out:],
        evaluate=ctx.Evaluation(samples[:held_out], ("accuracy", "loss"), sum_metrics) if held_out else None,
        weights=base.folder,
        new_parameters=[] if given.get("id2label") == id2label else ["classifier.*"],
        export=ctx.HuggingFace(base, head, data_digest=ctx.digest(params["data"])),
    )
