"""Copies of state tensors between devices, with a direct transport.

Requests and digests use TCP. The tensors move in batches through staging memory on the device, and a batch is written
to the state only after it has matched the sender's digests. A transfer that a lost peer leaves unfinished therefore
never writes to the state.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest

import msgspec

from workers.collectives.group import Group, Outgoing
from workers.collectives.transport import Communicator
from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import decode, encode
from workers.compute.device.arrays import DeviceArray, make_empty
from workers.compute.device.statistics import digest_values
from workers.numerics.state import LazyArrays, State

BATCH_BYTES = 256 << 20
"""A batch for one peer ends with the tensor that reaches this size."""
Digests = dict[str, int]


class Request(msgspec.Struct, frozen=True, array_like=True):
    """The tensors that a receiver wants from one sender."""

    names: list[str]
    present: Digests
    """The digests of the receiver's present values. Equal tensors, such as frozen weights, are not sent."""


@dataclass(frozen=True, slots=True)
class DeviceCopier:
    """Sends from `source` and receives into `target`, which may be the same."""

    group: Group
    communicator: Communicator
    source: LazyArrays
    target: LazyArrays
    before_write: Callable[[Sequence[str]], object] = lambda names: None
    """Called before these tensors of `target` change."""

    def copy(self, receivers: Sequence[int], requests: Mapping[int, Request]) -> None:
        """Serve the receivers' requests, and get those of this rank from their senders. Raises DivergenceError."""
        outgoing = {sender: Outgoing(encode(request)) for sender, request in requests.items()}
        arrivals = self.group.exchange(outgoing, dict.fromkeys(receivers, ()))
        offers = {receiver: self._offer(decode(Request, arrival.header)) for receiver, arrival in arrivals.items()}
        outgoing = {receiver: Outgoing(encode(offer)) for receiver, offer in offers.items()}
        arrivals = self.group.exchange(outgoing, dict.fromkeys(requests, ()))
        expected = {sender: decode(Digests, arrival.header) for sender, arrival in arrivals.items()}
        rounds = zip_longest(_list_rounds(self.source, offers), _list_rounds(self.target, expected))
        for sent, received in rounds:
            for sender, values in self._exchange(sent or {}, received or {}).items():
                self._write(sender, values, expected[sender])

    def _offer(self, request: Request) -> Digests:
        digests = self.source.digest_all(request.names)
        return {name: digest for name, digest in digests.items() if digest != request.present.get(name)}

    def _exchange(
        self, sent: Mapping[int, Sequence[str]], received: Mapping[int, Sequence[str]]
    ) -> dict[int, dict[str, DeviceArray]]:
        staged = {peer: {name: self._allocate(name) for name in names} for peer, names in received.items()}
        sends = {peer: [*map(self.source.get_value, names)] for peer, names in sent.items()}
        self.communicator.start(sends, {peer: [*values.values()] for peer, values in staged.items()}).wait()
        return staged

    def _allocate(self, name: str) -> DeviceArray:
        like = self.target.describe(name)
        return make_empty(like.shape, like.dtype)

    def _write(self, sender: int, values: Mapping[str, DeviceArray], expected: Digests) -> None:
        if not digest_values(values).items() <= expected.items():
            raise DivergenceError(Reason.of("refused_handover", rank=sender))
        self.before_write([*values])
        for name, value in values.items():
            self.target.write(name, value)


def create_copier(group: Group, communicator: Communicator | None, source: State, target: State) -> DeviceCopier | None:
    """Return a copier, or None if the tensors must pass through the host."""
    if communicator is None or source.on_device is None or target.on_device is None:
        return None
    return DeviceCopier(group, communicator, source.on_device, target.on_device)


def _list_rounds(arrays: LazyArrays, names: Mapping[int, Digests]) -> Iterator[dict[int, list[str]]]:
    """Yield each exchange's batch for each peer. Both ranks of a pair find the same batches."""
    for batches in zip_longest(*(_split_batches(arrays, [*each]) for each in names.values())):
        yield {peer: batch for peer, batch in zip(names, batches, strict=True) if batch}


def _split_batches(arrays: LazyArrays, names: Sequence[str]) -> Iterator[list[str]]:
    batch: list[str] = []
    size = 0
    for name in names:
        if nbytes := arrays.describe(name).nbytes:
            batch.append(name)
            size += nbytes
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
