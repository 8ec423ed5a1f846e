"""The emulator's deterministic mode, its choice among the kernels of attention, and their workspaces."""

import ctypes
from ctypes import byref, c_size_t, c_void_p

import numpy as np
import pytest

from service.planning.parallel_config import ParallelConfig, count_workspace_bytes
from service.planning.transformer import Transformer
from tests.cann.kernels.attention_tiling import Problem, tile_forward, tile_gradient
from tests.cann.test_runtime import FLOAT32, INVALID_OPERAND, INVALID_PARAMETER, MIB, in_new_process

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
DETERMINISTIC = 0
INT32 = 3
NO_CONTEXT = 107002


@pytest.mark.parametrize(
    ("problem", "forward", "gradient"),
    [
        (Problem([1023, 1023], 32, 8, 128), "VarLen", "S1s2Bn2"),
        (Problem([1024, 1], 32, 8, 128), "VarLen", "BasicDet"),
        (Problem([1024], 8, 4, 256), "VarLen", "SameAb"),
        (Problem([1024], 32, 8, 128, has_basic_mask=False), "VarLen", "SameAb"),
        (Problem([8192], 32, 8, 128, is_half=False), "VarLen", "S1s2Bn2"),
        (Problem([512] * 16, 4, 1, 128), "SameAB", "S1s2Bn2"),
        (Problem([5121], 4, 1, 128), "SameAB", "BasicDet"),
        (Problem([5121], 1, 1, 128), "VarLen", "BasicDet"),
    ],
)
def test_attention_selects_its_kernels_by_the_longest_document(problem, forward, gradient):
    assert (tile_forward(problem).template, tile_gradient(problem, True).template) == (forward, gradient)


@pytest.mark.parametrize(("tensor", "head_size"), [(1, 128), (8, 128), (1, 256)])
def test_the_planner_counts_the_largest_workspace_of_attention(tensor, head_size):
    model = Transformer(layers=1, hidden=4096, heads=32, words=1, length=4096, groups=8, head=head_size)
    problems = [
        Problem(lengths, 32 // tensor, 8 // tensor, head_size, has_basic_mask=is_causal)
        for lengths in ([4096] * 2, [512] * 16)
        for is_causal in (True, False)
    ]
    tilings = [tiling for each in problems for tiling in (tile_forward(each), tile_gradient(each, True))]
    planned = count_workspace_bytes(model, ParallelConfig(tensor, 1, 1, 2, 1))
    assert planned == max(tiling.workspace_bytes for tiling in tilings)


def differentiate_embedding(acl, missing_bytes=0):
    """Return the status, and the gradient of a table of four rows for one lookup of each."""

    def describe(address, dtype, *shape):
        lengths = (ctypes.c_int64 * len(shape))(*shape)
        strides = (ctypes.c_int64 * len(shape))(*[1] * len(shape))
        return c_void_p(acl.aclCreateTensor(lengths, len(shape), dtype, strides, 0, 2, lengths, len(shape), address))

    gradient = describe(acl.upload(np.ones(4, np.float32)), FLOAT32, 4, 1)
    index = describe(acl.upload(np.arange(4, dtype=np.int32)), INT32, 4)
    out = acl.create("aclrtMalloc", 16, 0)
    size = c_size_t()
    executor = c_void_p()
    arguments = gradient, index, 4, 4, 0, describe(out, FLOAT32, 4, 1), byref(size), byref(executor)
    assert acl.aclnnEmbeddingDenseBackwardGetWorkspaceSize(*arguments) == 0
    assert size.value == 16 * MIB
    workspace = acl.create("aclrtMalloc", size.value, 0)
    status = acl.aclnnEmbeddingDenseBackward(workspace, size.value - missing_bytes, executor, None)
    assert acl.aclrtSynchronizeStream(None) == 0
    result = tuple(acl.download(out))
    assert acl.aclrtFree(workspace) == 0
    return status, result


@pytest.mark.slow
@in_new_process()
def test_a_kernel_needs_its_workspace_and_varies_outside_the_deterministic_mode(acl):
    assert acl.aclrtCtxSetSysParamOpt(DETERMINISTIC, 1) == NO_CONTEXT
    assert acl.aclrtSetDevice(0) == 0
    assert acl.aclrtCtxSetSysParamOpt(DETERMINISTIC, 2) == INVALID_PARAMETER
    assert differentiate_embedding(acl, missing_bytes=1)[0] == INVALID_OPERAND
    first, second = (differentiate_embedding(acl)[1] for _ in range(2))
    assert first != second
    assert first == pytest.approx(second, rel=1e-6)
    assert acl.aclrtCtxSetSysParamOpt(DETERMINISTIC, 1) == 0
    assert {differentiate_embedding(acl) for _ in range(2)} == {(0, (1, 1, 1, 1))}
