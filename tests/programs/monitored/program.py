"""A linear network with a masked loss, for training metrics and early stopping in every layout."""

import mindspore as ms
from interruptions import install_faults
from mindspore import Tensor, nn
from regression import TOKENS, TRAIN, VALIDATION, WEIGHTS


class Gain(nn.Cell):
    def construct(self, x):
        return x * 1.25 if self.training else x * 1.0


def loss(outputs, labels):
    mask = (labels != 0).astype(ms.float32)
    return ((outputs - labels) * (outputs - labels) * mask).sum(), mask.sum()


def build(ctx):
    install_faults(ctx.params.get("faults", []))
    first, *parts, last = (nn.Dense(*item.shape[::-1], Tensor(item), has_bias=False) for item in WEIGHTS)
    network = nn.SequentialCell(first, Gain(), ctx.Sum(parts), last)
    is_fused = ctx.params.get("fused")

    def optimizer(parameters):
        rate = nn.CosineDecayLR(0.0, 0.03, 50) if ctx.params.get("cell") else ctx.lr_schedule(0.03, warmup=3)
        groups = [{"params": parameters[-1:], "lr": rate}, {"params": parameters[:-1]}]
        return nn.Momentum(groups, 0.02, 0.0, loss_scale=4.0)

    return ctx.Program(
        network=nn.WithLossCell(network, loss) if is_fused else network,
        loss=None if is_fused else loss,
        optimizer=optimizer,
        dataset=TRAIN,
        evaluate=ctx.Evaluation(VALIDATION) if ctx.params.get("evaluate", True) else None,
        clip_norm=ctx.params.get("clip"),
        count_tokens=lambda x, labels: ctx.params.get("tokens", (labels != 0).sum()),
    )


def build_vocabulary(ctx):
    table = [ms.Parameter(Tensor(rows)) for rows in (WEIGHTS[1][:3], WEIGHTS[1][3:])]
    return ctx.Program(
        network=nn.SequentialCell(
            ctx.VocabEmbedding(table), Gain(), nn.Dense(7, 7, Tensor(WEIGHTS[2]), has_bias=False)
        ),
        loss=ctx.VocabCrossEntropy(table),
        optimizer=lambda parameters: ctx.AdamW(parameters, 0.0),
        dataset=TOKENS,
        evaluate=ctx.Evaluation(TOKENS),
    )
