"""Recording of single blocks in a real training pass: their inputs, their outputs, and the gradients of both.

The gradients are read by two segments that enclose the block's own on the tape. They change no result.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial

import numpy as np
from mindspore import Tensor

from workers.compute.blocks.executor import ObservedCall
from workers.compute.blocks.forward import Outputs
from workers.compute.blocks.tape import Variable
from workers.compute.blocks.trees import Tree
from workers.compute.device.arrays import Value, is_floating, to_host
from workers.compute.tensor_parallel.vocabulary import LogitsPartition
from workers.conformance.recordings import (
    BlockGradient,
    BlockInput,
    BlockOutput,
    BlockRecord,
    HeadRecord,
    Outline,
    StoredArray,
    WeightsFile,
    sketch,
)
from workers.numerics.state import Array

HEAD_TOKENS = 256
"""The tokens for which an output head's logits are compared. As many further rows of its table's gradient are."""
CONSTANTS = type(None), bool, int, float, str


def outline_tree(tree: Tree) -> Outline:
    """Return the structure of a block's arguments or result."""
    if tree.kind is Tensor:
        return Outline("tensor", tree.keys[0])
    if tree.children is None:
        return Outline("constant", tree.value) if tree.kind in CONSTANTS else Outline("object")
    has_plain_keys = all(type(key) in (int, str) for key in tree.keys)
    if tree.kind not in (tuple, list, dict) or not has_plain_keys:
        return Outline("object")
    return Outline(tree.kind.__name__, None, [*map(outline_tree, tree.children)], [*tree.keys])


def has_object(outline: Outline) -> bool:
    """Return whether a value has parts that the reference cannot build from their outline."""
    return outline.kind == "object" or any(map(has_object, outline.children))


class CallRecorder:
    """Records one micro-batch: the first call of each of the `blocks`, and the shapes that all calls return.

    `find_index` returns the index of a parameter, given its name.
    """

    def __init__(self, blocks: Collection[str], find_index: Callable[[str], int]) -> None:
        self._pending = set(blocks)
        self._find_index = find_index
        self._heads: dict[int, dict[tuple[int, ...], HeadRecord]] = {}
        """The output heads within each recorded call, by position. Recomputation calls them again."""
        self.records: list[BlockRecord] = []
        self.gradients: list[BlockGradient] = []
        self.file = WeightsFile()

    def observe_call(self, call: ObservedCall, compute: Callable[[], Outputs]) -> Outputs:
        """Compute a block's call, and record it if it is a chosen block or a partition of the output head."""
        if len(call.position) > 1:
            is_head = all(isinstance(part, LogitsPartition) for part in call.block.cells[0].parts.values())
            return self._record_head(call, compute) if is_head and call.position[0] in self._heads else compute()
        if call.block.path in self._pending:
            self._pending.remove(call.block.path)
            return self._record_block(call, compute)
        outputs, tree = compute()
        self.records.append(_describe_result(call, outputs, tree))
        return outputs, tree

    def _record_block(self, call: ObservedCall, compute: Callable[[], Outputs]) -> Outputs:
        segments = call.tape.records[-1].segments
        begin = len(segments)
        self._heads[call.position[0]] = {}
        inputs = [BlockInput(self._store(item.array)) for item in call.inputs]  # the block may overwrite them
        outputs, tree = compute()
        record = _describe_result(call, outputs, tree)
        record.arguments = outline_tree(call.tree)
        record.inputs = inputs
        for described, item in zip(record.outputs, outputs, strict=True):
            described.values = _sketch(item.array) if is_floating(item.array.dtype) else None
        self.records.append(record)
        segments.insert(begin, partial(self._note_gradients, call, record))
        segments.append(partial(self._note_output_gradients, outputs, record))
        return outputs, tree

    def _note_output_gradients(self, outputs: Sequence[Variable], record: BlockRecord) -> None:
        for described, item in zip(record.outputs, outputs, strict=True):
            described.gradient = None if item.gradient is None else self._store(item.gradient)

    def _note_gradients(self, call: ObservedCall, record: BlockRecord) -> None:
        """Run after the block's backward pass. The reference does not differentiate through an output head."""
        record.heads = [*self._heads[record.call].values()]
        if record.heads:
            return
        for described, item in zip(record.inputs, call.inputs, strict=True):
            described.gradient = None if item.gradient is None else _sketch(item.gradient)
        for name, gradient in call.tape.gradients.items():
            self.gradients.append(BlockGradient(call.position, self._find_index(name), _sketch(gradient)))

    def _record_head(self, call: ObservedCall, compute: Callable[[], Outputs]) -> Outputs:
        segments = call.tape.records[-1].segments
        begin = len(segments)
        outputs, tree = compute()
        hidden, labels, *flags = (to_host(item.array) for item in call.inputs)
        counted = np.flatnonzero(flags[0]) if flags else np.arange(len(labels))
        tokens = counted[_space_evenly(len(counted))]
        arrays = self._store(hidden), self._store(labels), self._store(outputs[0].array)
        head = HeadRecord(call.position, call.block.path, tokens.tolist(), len(counted), *arrays)
        self._heads[call.position[0]][call.position] = head
        earlier: set[str] = set()

        def note_output_gradient() -> None:
            earlier.update(call.tape.gradients)
            head.gradient = None if outputs[0].gradient is None else self._store(outputs[0].gradient)

        segments.insert(begin, partial(self._note_head_gradients, call, head, labels[tokens, 0], earlier))
        segments.append(note_output_gradient)
        return outputs, tree

    def _note_head_gradients(self, call: ObservedCall, head: HeadRecord, labels: Array, earlier: set[str]) -> None:
        """Run after the head's backward pass. The tables in `earlier` also have the gradients of other uses."""
        if (gradient := call.inputs[0].gradient) is not None:
            head.hidden_gradient = _sketch(to_host(gradient)[head.tokens])
        for part in call.block.cells[0].parts.values():
            name = part.weight.name
            if name in call.tape.gradients and name not in earlier:
                own_labels = labels[(labels >= part.begin) & (labels < part.begin + part.size)]
                rows = np.union1d(own_labels - part.begin, _space_evenly(part.size))
                values = _sketch(to_host(call.tape.gradients[name])[rows])
                self.gradients.append(BlockGradient(call.position, self._find_index(name), values, rows.tolist()))

    def _store(self, value: Value) -> StoredArray:
        array = to_host(value)
        return StoredArray(array.shape, array.dtype.name, self.file.append(array))


def _describe_result(call: ObservedCall, outputs: Sequence[Variable], tree: Tree) -> BlockRecord:
    shapes = [BlockOutput(item.array.shape, item.array.dtype.name) for item in outputs]
    return BlockRecord(call.position[0], call.block.path, outline_tree(tree), shapes)


def _sketch(value: Value) -> bytes:
    return sketch(to_host(value)).tobytes()


def _space_evenly(count: int) -> Array:
    """Return up to HEAD_TOKENS indices below `count`, including the first and the last."""
    return np.linspace(0, count - 1, min(count, HEAD_TOKENS)).round().astype(np.int64)
