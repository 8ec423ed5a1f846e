"""The two tables of `npu-smi info`, chips and processes, arranged by CANN's device numbers.

CANN numbers the chips that the driver has, in the order of their physical ids. The tool omits a chip that it cannot
identify, so the position of a row is not always that number. Of a chip that is booting or not alive, it omits only the
first row.

The format follows the driver's npu_info_print.c and npu_card_info.c at commit ef377e9, and published output of the
910A, 910ProB, 910B3, 310, 310B4, 310P3, 950PR and A3. The last memory column is the HBM if there is any, and UNKNOWN
means a failed query. A 910B server's card number, and an A3's `Phy-ID`, are taken for the minor number of the device
file, which is not confirmed for all servers.
"""

import os
import re
import stat
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from workers.isolation.drivers import NPUS

PROCESS_HEADER = "Process id"
PROCESS_ROW = re.compile(r"^\| *(\d+)(?: +(\d+))? *\| *(\d+) *\|", re.M)
"""The card, the chip and the process id. The Ascend 950 has no column for the chip."""
IDLE_ROW = re.compile(r"^\| *No running processes found in NPU (\d+)", re.M)
BUS_ID = re.compile(r"[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]", re.IGNORECASE)
"""A PCI address as in sysfs. `nvidia-smi` pads its domain to eight digits."""


@dataclass(frozen=True, slots=True)
class Chip:
    """The entries of one NPU. Each of its two rows has three cells: names, health or bus id, and measurements."""

    first_row: Sequence[str]
    second_row: Sequence[str]
    card: int
    number: int | None
    """The chip's number on its card. The Ascend 950 has none."""
    physical_id: int
    processes: Sequence[int]
    """An unprivileged container sees only its own, by their ids in it. All others see the ids of the host."""


@dataclass(frozen=True, slots=True)
class NpuTable:
    """A node's NPUs."""

    chips: Sequence[Chip | None]
    """By CANN's number, with None for a chip that the tool omits."""
    absent_cards: Sequence[int] = ()
    """Cards that the tool knows, but that have no rows, no device file, and thus no number."""


def list_npu_files(folder: Path) -> list[Path]:
    """Return the files of the NPUs in CANN's order. On a host, it does not count those that a process cannot write."""
    return sorted((file for file in folder.glob(NPUS) if os.access(file, os.W_OK)), key=order_by_number)


def order_by_number(file: Path) -> tuple[int, str]:
    """Return the key that sorts device files by the number in their names."""
    return len(file.name), file.name


def list_physical_ids(folder: Path) -> list[int]:
    """Return the physical ids of this process's NPUs. A container may rename a device, but keeps its minor number."""
    ids = []
    for file in list_npu_files(folder):
        with suppress(FileNotFoundError, ValueError):  # the device is being reset, or the name is not the driver's
            status = file.stat()
            is_device = stat.S_ISCHR(status.st_mode)
            ids.append(os.minor(status.st_rdev) if is_device else int(file.name.removeprefix("davinci")))
    return sorted(ids)


def parse_table(text: str, physical_ids: Sequence[int] = ()) -> NpuTable:
    """Parse the tool's output. Omitted chips are found by the device files' ids, or else by the process table."""
    chip_text, _, process_text = text.partition(PROCESS_HEADER)
    processes = [(int(card), int(chip or 0), int(pid)) for card, chip, pid in PROCESS_ROW.findall(process_text)]
    listed = [_parse_chip(first, second, processes) if first else None for first, second in _split_rows(chip_text)]
    chips = [chip for chip in listed if chip]
    known_cards = {card for card, _, _ in processes} | set(map(int, IDLE_ROW.findall(process_text)))
    omitted_cards = sorted(known_cards - {chip.card for chip in chips})
    if listed and not chips:
        return NpuTable(listed)
    if len(physical_ids) == len(chips):
        return NpuTable(chips, omitted_cards)
    by_id = {chip.physical_id: chip for chip in chips}
    has_ids_of_files = len(by_id) == len(chips) > 0 and by_id.keys() < set(physical_ids)
    if has_ids_of_files:
        return NpuTable([by_id.get(each) for each in physical_ids])
    is_complete = len(physical_ids) == len(listed) or not omitted_cards
    return NpuTable(listed if is_complete else _insert_cards(chips, omitted_cards))


def _insert_cards(chips: Sequence[Chip], omitted_cards: Sequence[int]) -> list[Chip | None]:
    """Return the chips with a gap for each omitted card, which has as many chips as the others."""
    width = max(Counter(chip.card for chip in chips).values(), default=1)
    numbered: list[Chip | None] = list(chips)
    for card in reversed(omitted_cards):
        position = sum(chip.card < card for chip in chips)
        numbered[position:position] = [None] * width
    return numbered


def _parse_chip(first: Sequence[str], second: Sequence[str], processes: Sequence[tuple[int, int, int]]) -> Chip:
    card = int(re.findall(r"\d+", first[0])[0])
    numbers = [int(number) for number in re.findall(r"\d+", second[0])] or [0]
    # Cards with several chips, as in an A3, have a column for the id. In other servers, it is the card's number.
    physical_id = numbers[1] if len(numbers) > 1 else card
    pids = [pid for owner, chip, pid in processes if (owner, chip) == (card, numbers[0])]
    return Chip(first, second, card, numbers[0] if second[0].strip() else None, physical_id, pids)


def _split_rows(text: str) -> Iterator[tuple[list[str], list[str]]]:
    """Yield each chip's two rows. The first is empty if the tool has omitted it."""
    first: list[str] = []
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split("|")]
        if len(cells) < 3:
            continue
        *names, status, values = cells  # the Ascend 950's table has separate columns for the id and the name
        row = [" ".join(names), status, values]
        lacks_bus_id = status == "NA" and all(map(str.isdecimal, row[0].split()))
        if BUS_ID.search(status) or lacks_bus_id:
            yield first, row
            first = []
        elif names[0][:1].isdecimal():
            first = row
