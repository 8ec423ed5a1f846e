"""Tables of which MindSpore operators are elementwise or write their inputs, for verifying optimizer sharding.

An unlisted primitive is assumed to mix all elements of its inputs and, if it has side effects, to write all of them.
An omission can therefore refuse a valid layout, but cannot accept an invalid one.
"""

from collections.abc import Sequence

_ELEMENTWISE_NAMES = """
    Abs Add AddN Addcdiv Addcmul Adds Alias Assign AssignAdd AssignSub Atan Atan2 Cast Ceil Clamp ClampTensor
    ClipByValue Clone Contiguous Copy Cos Div DivMod DivMods DivNoNan Divs Eq Equal Erf Exp Exp2 Expm1 Fill
    FillTensor Floor FloorDiv FloorMod Greater GreaterEqual Identity Inv IsFinite IsInf IsNan Lerp Less LessEqual
    Log Log10 Log1p Log2 LogicalAnd LogicalNot LogicalOr MakeTuple MaskedFill Maximum Minimum Mod Mul Muls NanToNum
    Ne Neg NotEqual OnesLike Pow PowScalarTensor ReLU RealDiv Reciprocal Remainder RemainderTensor Round Rsqrt
    Select Sigmoid Sign Sin Softplus Sqrt Square SquaredDifference StopGradient Sub Tanh ToDtype Trunc
    TupleGetItem TypeAs Zero ZerosLike
    """
ELEMENTWISE = frozenset(_ELEMENTWISE_NAMES.split())
FUSED_UPDATES = {
    "Adam": (0, 1, 2),
    "AdamNoUpdateParam": (0, 1),
    "AdamWeightDecay": (0, 1, 2),
    "ApplyAdaMax": (0, 1, 2),
    "ApplyAdadelta": (0, 1, 2),
    "ApplyAdagrad": (0, 1),
    "ApplyAdagradV2": (0, 1),
    "ApplyAdamWithAmsgrad": (0, 1, 2, 3),
    "ApplyAdamWithAmsgradV2": (0, 1, 2, 3),
    "ApplyAddSign": (0, 1),
    "ApplyCenteredRMSProp": (0, 1, 2, 3),
    "ApplyFtrl": (0, 1, 2),
    "ApplyGradientDescent": (0,),
    "ApplyMomentum": (0, 1),
    "ApplyPowerSign": (0, 1),
    "ApplyProximalAdagrad": (0, 1),
    "ApplyProximalGradientDescent": (0,),
    "ApplyRMSProp": (0, 1, 2),
    "SGD": (0, 3, 5),
}
"""Elementwise optimizer kernels, with the positions of the inputs that they write."""
OTHER_UPDATES = {"FusedAdaFactor": (7, 8, 9, 10, 11), "Lamb": (0, 1, 2)}
"""The same for kernels that reduce over a tensor."""
RESHAPES = frozenset({"BroadcastTo", "ExpandDims", "Reshape", "Squeeze"})
FILLS = frozenset({"FillV2", "Ones", "Zeros"})
"""These fill a tensor with one value; their first input is its shape."""
SUMS = frozenset({"ReduceSum", "SumExt"})
PYTHON_CALLS = frozenset({"PyExecute", "PyInterpret"})


def is_elementwise(name: str) -> bool:
    """Return whether each output element depends only on the input elements at the same position."""
    base_name = name.removeprefix("Inplace").removesuffix("Scalar").removesuffix("Ext")
    return base_name in ELEMENTWISE or name in FUSED_UPDATES


def get_written_inputs(name: str, count: int) -> Sequence[int]:
    """Return the positions of the inputs that a primitive with memory side effects may write."""
    if name.startswith(("Assign", "Inplace", "Scatter")):
        return (0,)
    return FUSED_UPDATES.get(name) or OTHER_UPDATES.get(name) or range(count)
