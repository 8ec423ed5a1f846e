"""A training loop for the scoreboard's GPT in PyTorch."""

import time

import torch
from torch import nn

from benchmarks.peers.torch_process import serve_calls

CONTEXT = 128
WIDTH = 256
HEADS = 4
BLOCKS = 4
LETTERS = 96
BATCH = 8


class Attention(nn.Module):  # type: ignore[misc]
    """Causal attention."""

    def __init__(self) -> None:
        super().__init__()
        self.query, self.key, self.value = (nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply multi-head self-attention."""
        heads = [
            part(x).view(len(x), CONTEXT, -1, WIDTH // HEADS).transpose(1, 2)
            for part in (self.query, self.key, self.value)
        ]
        seen = nn.functional.scaled_dot_product_attention(*heads, is_causal=True)
        return self.out(seen.transpose(1, 2).reshape(len(x), CONTEXT, -1))


class Block(nn.Module):  # type: ignore[misc]
    """Attention and a feed-forward layer."""

    def __init__(self) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(WIDTH)
        self.norm2 = nn.LayerNorm(WIDTH)
        self.attention = Attention()
        self.up = nn.Linear(WIDTH, 4 * WIDTH)
        self.down = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.gelu = nn.GELU(approximate="tanh")

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply both pre-norm residual sublayers."""
        x = x + self.attention(self.norm1(x))
        return x + self.down(self.gelu(self.up(self.norm2(x))))


class Embed(nn.Module):  # type: ignore[misc]
    """Token and position embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, WIDTH)
        self.places = nn.Embedding(CONTEXT, WIDTH)

    def forward(self, codes: torch.Tensor) -> torch.Tensor:
        """Return the sum of both embeddings."""
        return self.letters(codes) + self.places(torch.arange(CONTEXT))


def train_gpt(steps: int, micro_batches: int) -> list[float]:
    """Train with Adam, and return the CPU seconds of each step."""
    head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, LETTERS, bias=False)
    network = nn.Sequential(Embed(), *[Block() for _ in range(BLOCKS)], *head)
    optimizer = torch.optim.Adam(network.parameters(), lr=1e-3, fused=True)
    codes = torch.randint(0, LETTERS, (micro_batches, BATCH, CONTEXT))
    seconds = []
    for _ in range(steps):
        began = time.process_time()
        optimizer.zero_grad()
        for inputs in codes:
            nn.functional.cross_entropy(network(inputs).flatten(0, 1), inputs.roll(-1, 1).flatten()).backward()
        optimizer.step()
        seconds.append(time.process_time() - began)
    return seconds


if __name__ == "__main__":
    serve_calls(train_gpt)
