"""Vocabulary-parallel layers, compared with MindSpore's gather and cross-entropy on the whole table."""

import mindspore as ms
import numpy as np
import pytest
from mindspore import Tensor, nn, ops
from mindspore.common.initializer import Normal

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.compute.tensor_parallel.vocabulary import VocabCrossEntropy, VocabEmbedding, create_tables

pytestmark = pytest.mark.slow
IDS = np.array([[0, 2, 3, 3], [6, 7, 10, 0]])


class PlainSum(nn.CellList):
    def construct(self, *inputs):
        return ops.addn([part(*inputs) for part in self])


def build_model(parts, sigma=1.0, ignored=-100):
    np.random.seed(0)
    tables = create_tables(11, 5, parts, Normal(sigma))
    embedding = VocabEmbedding(PlainSum, tables)
    loss = VocabCrossEntropy(PlainSum, tables, ignored)
    return tables, lambda ids, labels: loss(embedding(ids), labels)


@pytest.mark.parametrize(("parts", "sigma", "ignored"), [(1, 1.0, -100), (3, 1.0, 5), (3, 20.0, -100)])
def test_loss_and_tied_gradient(parts, sigma, ignored):
    tables, model = build_model(parts, sigma, ignored)
    ids = Tensor(IDS)
    labels = Tensor(np.array([[10, ignored, 0, 2], [3, 6, ignored, 7]]))

    def reference(table):
        logits = ops.matmul(ops.gather(table, ids.reshape(-1), 0), table.T)
        return ops.cross_entropy(logits, labels.reshape(-1).astype(ms.int32), ignore_index=ignored, reduction="sum")

    expected, gradient = ms.value_and_grad(reference)(Tensor(np.vstack([item.asnumpy() for item in tables])))
    (total, count), gradients = ms.value_and_grad(model, None, tables, has_aux=True)(ids, labels)
    assert (float(total), float(count)) == (pytest.approx(float(expected), rel=1e-5), 6)
    np.testing.assert_allclose(np.vstack([item.asnumpy() for item in gradients]), gradient.asnumpy(), atol=1e-4 * sigma)


@pytest.mark.parametrize(("ids", "labels"), [(IDS + 1, IDS), (IDS, IDS + 1), (IDS, IDS - 1)])
def test_ids_outside_the_vocabulary_make_the_loss_nan(ids, labels):
    assert np.isnan(float(build_model(3)[1](Tensor(ids), Tensor(labels))[0]))


def test_more_partitions_than_rows_are_refused():
    with pytest.raises(ProgramError, match=pattern("vocabulary_parts")):
        build_model(12)


@pytest.mark.parametrize("z_loss", [-1e-4, float("nan"), "1e-4"])
def test_an_invalid_z_loss_is_refused(z_loss):
    with pytest.raises(ProgramError, match=pattern("vocabulary_z_loss")):
        VocabCrossEntropy(PlainSum, create_tables(11, 5, 1, "zeros"), -100, z_loss=z_loss)
