"""One layer of an LSTM, with time on the first axis. The gates are in the order input, candidate, forget, output."""

import numpy as np

from tests.cann.declarations import Input, Output, aclop
from tests.cann.kernels.rules import ALL, UNDOCUMENTED, sigmoid
from tests.cann.tensors import Tensor, require

SEQUENCE = Input({"float16", "float32"}, [3])
OPERAND = Input("x")
RESULT = Output("x")
PLAIN_LSTM = {
    "activation": ("", "tanh"),
    "cell_clip": (-1,),
    "cell_depth": (1,),
    "cell_type": ("LSTM",),
    "direction": ("UNIDIRECTIONAL",),
    "forget_bias": (0,),
    "is_training": (True, False),
    "keep_prob": (1,),
    "num_proj": (0,),
    "time_major": (True,),
    "use_peephole": (False,),
}
"""The emulated values of each attribute."""


def check_plain(lengths=None, **arguments):
    attributes = {name: value for name, value in arguments.items() if not isinstance(value, Tensor | list)}
    unknown = {name: value for name, value in attributes.items() if value not in PLAIN_LSTM.get(name, ())}
    require(not unknown and not lengths, f"sequence lengths and the attributes {unknown} are not emulated")


def count_flops(x, weight, **_):
    return 2 * x.shape[0] * x.shape[1] * weight.size


@aclop("DynamicRNN", "ops-nn/rnn/dynamic_rnn", check=check_plain, flops=count_flops)
def run_lstm(
    x: SEQUENCE,
    weight: OPERAND,
    bias: OPERAND,
    lengths: Input(ALL, optional=True),
    first_hidden: OPERAND,
    first_cell: OPERAND,
    outs: Output("x", many=True),
    **attributes,
):
    hidden = first_hidden.read()[0]
    cell = first_cell.read()[0]
    steps = []
    for inputs in x.read():
        i, j, f, o = np.split(np.concatenate([inputs, hidden], 1) @ weight.read() + bias.read(), 4, 1)
        gates = sigmoid(i), np.tanh(j), sigmoid(f), sigmoid(o)
        cell = gates[2] * cell + gates[0] * gates[1]
        hidden = gates[3] * np.tanh(cell)
        steps.append([hidden, hidden, cell, *gates, np.tanh(cell)])
    for out, values in zip(outs, np.swapaxes(steps, 0, 1), strict=True):
        out.write(values)


@aclop("DynamicRNNGrad", UNDOCUMENTED, check=check_plain, flops=lambda **call: 2 * count_flops(**call))
def differentiate_lstm(
    x: SEQUENCE,
    weight: OPERAND,
    bias: OPERAND,
    y: OPERAND,
    first_hidden: OPERAND,
    first_cell: OPERAND,
    hiddens: OPERAND,
    cells: OPERAND,
    gradient: OPERAND,
    last_hidden_gradient: OPERAND,
    last_cell_gradient: OPERAND,
    gates: Input("x", many=True),
    weight_gradient: RESULT,
    bias_gradient: RESULT,
    out: RESULT,
    hidden_gradient: RESULT,
    cell_gradient: RESULT,
    **attributes,
):
    earlier_hiddens = np.concatenate([first_hidden.read()[None], hiddens.read()[:-1]])
    earlier_cells = np.concatenate([first_cell.read()[None], cells.read()[:-1]])
    for_hidden = last_hidden_gradient.read()
    for_cell = last_cell_gradient.read()
    to_inputs, to_hidden = np.split(weight.read().T, [x.shape[2]], 1)
    slopes = []
    history = zip(gradient.read(), earlier_cells, *(gate.read() for gate in gates), strict=True)
    for incoming, earlier_cell, i, j, f, o, squashed in reversed(list(history)):
        for_hidden = for_hidden + incoming
        for_cell = for_cell + for_hidden * o * (1 - squashed * squashed)
        by_cell = [for_cell * each for each in (j * i * (1 - i), i * (1 - j * j), earlier_cell * f * (1 - f))]
        slopes.insert(0, np.concatenate([*by_cell, for_hidden * squashed * o * (1 - o)], 1))
        for_hidden = slopes[0] @ to_hidden
        for_cell = for_cell * f
    weight_gradient.write(np.tensordot(np.concatenate([x.read(), earlier_hiddens], 2), slopes, [(0, 1), (0, 1)]))
    bias_gradient.write(np.sum(slopes, (0, 1)))
    out.write(np.array(slopes) @ to_inputs)
    hidden_gradient.write(for_hidden)
    cell_gradient.write(for_cell)
