"""The load-balancing loss of pretraining, compared with megatron-core's (finetune/generate_pretraining.py)."""

import json
from pathlib import Path

import numpy as np
import pytest
from mindspore import Tensor, grad, ops

from tests.numerics.finetune.pretraining import COEFFICIENT, FOLDER, ROUTINGS, draw_router_logits
from tests.support.fork_servers import SERVERS
from workers.common.messages.reason import Reason
from workers.local import run_local
from workers.program import Context
from workers.rank_hooks import RankHooks
from workers.recipes.finetune.models.config import ExpertsConfig
from workers.recipes.finetune.models.experts import measure_load, select_top
from workers.recipes.finetune.models.load_balancing import LayerPenalty
from workers.recipes.finetune.models.operators import softmax

pytestmark = pytest.mark.mindspore
EXPECTED = json.loads((FOLDER / "pretraining.json").read_bytes())
PROGRAM = """
import numpy as np
from mindspore import nn


class Loss(nn.MSELoss):
    def construct(self, outputs, labels):
        self.ctx._count_expert_tokens([3], np.array([[9.0, 0.0]]))
        return super().construct(outputs, labels)


def build(ctx):
    loss = ctx.eager(Loss())
    loss.ctx = ctx
    samples = [(np.ones(1, "float32"), np.ones(1, "float32"))] * 4
    return ctx.Program(network=nn.Dense(1, 1), loss=loss, dataset=samples, optimizer=lambda items: nn.SGD(items, 0.1))
"""


def create_penalty(hooks, layers, tokens, experts, top_k):
    """Return the penalty as a function of the routers' logits. Every other layer is dense."""
    config = ExpertsConfig(tuple(range(1, 2 * layers, 2)), experts, top_k, 1, True, COEFFICIENT)
    penalty = LayerPenalty(Context(0, {}, Path(), hooks), config, tokens, ops.unbind)
    is_token = Tensor(np.ones((tokens, 1), np.float32))

    def measure(logits):
        probabilities = softmax(logits)
        return measure_load(select_top(top_k, probabilities)[1], probabilities, is_token)

    return lambda logits: penalty(ops.stack([*map(measure, ops.unbind(logits))]))


@pytest.mark.parametrize("case", ROUTINGS)
def test_the_loss_and_its_gradient_match_megatron(case):
    layers, _, _, top_k = ROUTINGS[case]
    loss, gradient = EXPECTED[f"balancing/{case}"]
    penalize = create_penalty(hooks := RankHooks(), *ROUTINGS[case])
    logits = Tensor(draw_router_logits(case))
    assert penalize(logits).item() == 0, "the reported loss stays the cross-entropy"
    assert hooks.metrics["aux_loss"][0] * COEFFICIENT * layers / top_k == pytest.approx(loss, rel=1e-6)
    np.testing.assert_allclose(grad(penalize)(logits).asnumpy().ravel(), gradient, rtol=1e-4, atol=2e-8)


def test_a_collapsed_layer_is_named_by_its_number_in_the_model():
    logits = np.stack([np.eye(4, dtype=np.float32).repeat(30, 0)] * 3)
    logits[1, :, 2] = 2
    penalize = create_penalty(hooks := RankHooks(), *logits.shape, 1)
    warnings = []
    for step in range(1, 201):
        if step % 25 == 1:
            penalize(Tensor(logits))
        warnings.append(hooks.expert_load.end_step(step, 200))
    figures = {"layer": 3, "count": 3, "total": 4, "affected": 1, "layers": 3}
    assert [*filter(None, warnings)] == [Reason.of("note_idle_experts", first=1, last=200, **figures)]


def test_a_rank_reports_idle_experts(tmp_path):
    (code := tmp_path / "code").mkdir()
    (code / "program.py").write_text(PROGRAM)
    spec = {"program": "program:build", "steps": 200, "shards": 1, "shard_batch": 1, "execution": "eager"}
    lines = []
    run = run_local(spec, code, 1, tmp_path / "run", wrote=lambda _, line: lines.append(line), servers=SERVERS)
    [note] = [record for record in run.records if record.kind == "note"]
    assert lines.count(f"Muster: {note.name}") == 1
    assert (note.step, note.name_parts["kind"]) == (200, "note_idle_experts")
