"""Transformers in the style of third-party libraries, written without tensor parallelism in mind.

`params.kind`: "bert" (separate QKV projections, residuals in the output cells), "vit" (fused QKV, image input), "gpt"
(fused QKV, tied embedding and head), "mindcv" (its vision transformer).
"""

import numpy as np
from mindspore import Parameter, Tensor, nn, ops

WIDTH, HEADS, BLOCKS, TOKENS, LENGTH = 32, 4, 2, 1200, 8


class SelfAttention(nn.Cell):
    """Of a BERT: three layers, and sizes as attributes."""

    def __init__(self):
        super().__init__()
        self.num_attention_heads, self.attention_head_size = HEADS, WIDTH // HEADS
        self.query, self.key, self.value = (nn.Dense(WIDTH, WIDTH) for _ in range(3))
        self.dropout = nn.Dropout(p=0.1)

    def split(self, x):
        return x.reshape(*x.shape[:-1], self.num_attention_heads, self.attention_head_size).transpose(0, 2, 1, 3)

    def construct(self, x, mask):
        query, key, value = self.split(self.query(x)), self.split(self.key(x)), self.split(self.value(x))
        scores = ops.matmul(query, key.swapaxes(-1, -2)) / self.attention_head_size**0.5 + mask
        mixed = ops.matmul(self.dropout(ops.softmax(scores, -1)), value).transpose(0, 2, 1, 3)
        return mixed.reshape(*mixed.shape[:-2], WIDTH)


class Output(nn.Cell):
    """Of a BERT: what is behind attention, and behind the wide layer."""

    def __init__(self, width):
        super().__init__()
        self.dense, self.LayerNorm, self.dropout = nn.Dense(width, WIDTH), nn.LayerNorm((WIDTH,)), nn.Dropout(p=0.1)

    def construct(self, hidden, given):
        return self.LayerNorm(self.dropout(self.dense(hidden)) + given)


class Layer(nn.Cell):
    """Of a BERT."""

    def __init__(self):
        super().__init__()
        self.attention, self.attended = SelfAttention(), Output(WIDTH)
        self.intermediate, self.output = nn.Dense(WIDTH, 4 * WIDTH, activation="gelu"), Output(4 * WIDTH)

    def construct(self, x, mask):
        x = self.attended(self.attention(x, mask), x)
        return self.output(self.intermediate(x), x)


class Bert(nn.Cell):
    """Classifies a text."""

    def __init__(self):
        super().__init__()
        self.words, self.positions = nn.Embedding(TOKENS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.layer = nn.CellList([Layer() for _ in range(BLOCKS)])
        self.pooler, self.classifier = nn.Dense(WIDTH, WIDTH, activation="tanh"), nn.Dense(WIDTH, 4)
        self.places = Tensor(np.arange(LENGTH, dtype=np.int32))

    def construct(self, tokens):
        x = self.words(tokens) + self.positions(self.places)
        mask = (tokens == 0).astype(x.dtype).expand_dims(1).expand_dims(1) * -10000.0
        for layer in self.layer:
            x = layer(x, mask)
        return self.classifier(self.pooler(x[:, 0]))


class Fused(nn.Cell):
    """Attention whose first layer gives queries, keys and values side by side."""

    def __init__(self, is_causal):
        super().__init__()
        self.qkv, self.proj = nn.Dense(WIDTH, 3 * WIDTH), nn.Dense(WIDTH, WIDTH)
        self.is_causal = is_causal

    def construct(self, x):
        batch, length, _ = x.shape
        query, key, value = self.qkv(x).reshape(batch, length, 3, HEADS, WIDTH // HEADS).transpose(2, 0, 3, 1, 4)
        scores = ops.matmul(query * (WIDTH // HEADS) ** -0.5, key.swapaxes(-1, -2))
        if self.is_causal:
            scores = scores + ops.triu(ops.full((length, length), -1e9), 1)
        return self.proj(ops.matmul(ops.softmax(scores, -1), value).transpose(0, 2, 1, 3).reshape(batch, length, WIDTH))


class Block(nn.Cell):
    """With the norms before the layers."""

    def __init__(self, is_causal):
        super().__init__()
        self.norm1, self.attn, self.norm2 = nn.LayerNorm((WIDTH,)), Fused(is_causal), nn.LayerNorm((WIDTH,))
        self.mlp = nn.SequentialCell(nn.Dense(WIDTH, 4 * WIDTH), nn.GELU(), nn.Dropout(p=0.1), nn.Dense(4 * WIDTH, WIDTH))

    def construct(self, x):
        x = x + self.attn(self.norm1(x))
        return x + self.mlp(self.norm2(x))


class Vit(nn.Cell):
    """Classifies an image of 16 × 16 by its patches."""

    def __init__(self):
        super().__init__()
        self.patches = nn.Conv2d(1, WIDTH, 4, 4, pad_mode="valid", has_bias=True)
        self.cls = Parameter(np.zeros((1, 1, WIDTH), np.float32), name="cls")
        self.blocks = nn.SequentialCell(*[Block(False) for _ in range(BLOCKS)])
        self.norm, self.head = nn.LayerNorm((WIDTH,)), nn.Dense(WIDTH, 4)

    def construct(self, images):
        x = self.patches(images).reshape(images.shape[0], WIDTH, -1).transpose(0, 2, 1)
        x = ops.concat((self.cls.broadcast_to((x.shape[0], 1, WIDTH)), x), 1)
        return self.head(self.norm(self.blocks(x))[:, 0])


class Gpt(nn.Cell):
    """Guesses the next token."""

    def __init__(self):
        super().__init__()
        self.wte, self.wpe = nn.Embedding(TOKENS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.h = nn.CellList([Block(True) for _ in range(BLOCKS)])
        self.ln_f = nn.LayerNorm((WIDTH,))
        self.places = Tensor(np.arange(LENGTH, dtype=np.int32))

    def construct(self, tokens):
        x = self.wte(tokens) + self.wpe(self.places)
        for block in self.h:
            x = block(x)
        return ops.matmul(self.ln_f(x), self.wte.embedding_table.T)


def mindcv():
    """The library's own: it installs beside MindSpore 2.10, where mindnlp and mindformers want another one."""
    from mindcv.models.vit import VisionTransformer

    sizes = {"embed_dim": WIDTH, "depth": BLOCKS, "num_heads": HEADS, "attn_drop_rate": 0.1, "proj_drop_rate": 0.1}
    return VisionTransformer(16, 4, 1, num_classes=4, **sizes)


def loss(logits, labels):
    return ops.cross_entropy(logits.reshape(-1, logits.shape[-1]), labels.reshape(-1))


def build(ctx):
    draw, kind = np.random.default_rng(5), ctx.params["kind"]
    network = {"bert": Bert, "vit": Vit, "gpt": Gpt, "mindcv": mindcv}[kind]()
    x = draw.integers(0, TOKENS, (64, LENGTH)).astype(np.int32)
    if kind in ("vit", "mindcv"):
        x = draw.standard_normal((64, 1, 16, 16)).astype(np.float32)
    labels = np.roll(x, -1, 1) if kind == "gpt" else draw.integers(0, 4, 64).astype(np.int32)
    if ctx.params.get("parts"):
        ctx.slice(network, ctx.params["parts"])
    return ctx.Program(
        network=network, loss=loss, optimizer=lambda parameters: nn.Adam(parameters, 0.01), dataset=(x, labels)
    )
