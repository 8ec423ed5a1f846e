"""Functions that select fused kernels as a program does, in a process on the CANN emulator."""

from functools import partial

from tests.cann.traces import record
from workers.compute.device.transfer import configure_transfer
from workers.compute.operators import ascend, decoding, fused_attention, grouped, routing
from workers.compute.operators.fused import OperatorSelector
from workers.compute.optimizers.adamw_kernels import FUSED_ADAMW


def select_attention(selector, head_size=16, window=None, max_length=1024):
    return fused_attention.create_packed_attention(selector, head_size, None, window, max_length)


SELECTIONS = {
    **{name: partial(ascend.select_operator, name=name) for name in ascend.OPERATORS},
    "attention": select_attention,
    "masked attention": partial(fused_attention.create_attention, block_size=256, scale=None),
    "cache_attention": partial(decoding.select_decoding, head_size=16, scale=0.25, cache_layout="BSH"),
    "cross_entropy": lambda selector: selector.select(ascend.CROSS_ENTROPY),
    "grouped_matmul": lambda selector: selector.select(grouped.GROUPED_MATMUL),
    "token_permutation": lambda selector: selector.select(routing.PERMUTATION),
    "joined_swiglu": lambda selector: selector.select(routing.JOINED_SWIGLU),
    "adamw": lambda selector: selector.select(FUSED_ADAMW),
}


def select_kernel(name, **settings):
    """Return the event of the startup comparison, and the labels of the kernels that it launched."""
    configure_transfer()
    selector = OperatorSelector("bf16")
    with record() as trace:
        SELECTIONS[name](selector, **settings)
    [note] = selector.notes
    return note, {call.label for call in trace.calls}
