"""What a run has printed and written, as text with numbers, and the differences between two runs."""

import io
import re
import struct
from dataclasses import dataclass

import numpy as np

PRINTED = "printed lines"
COMPARED_LINE = re.compile(r"^(?:epoch: \d+ step: \d+, loss is|Eval result:|\[(?:step|epoch|end)\b).*", re.MULTILINE)
NUMBER = re.compile(r"-?\d+\.\d*(?:e[-+]?\d+)?|-?\d+e[-+]\d+")
"""Integers, such as steps, remain in the text."""
NOT_COMPARED = re.compile(r"(^|/)(train\.py$|__pycache__/|rank_\d+/)|-graph\.meta$|_lineage$")
"""The script, MindSpore's own dumps, and the training graph, which an elastic job does not compile."""
SUMMARY = re.compile(r"events\.out\.events\.summary\..*")
TOLERANCE = 1e-4
"""For rounding errors over up to 108 steps, relative to the larger of 1 and the value."""


@dataclass(frozen=True)
class Entry:
    """A line with `#` for each number, or an array with its name and shape."""

    label: str
    values: tuple[float, ...]

    def __str__(self):
        return f"{self.label!r} {list(self.values[:4])}"


Outputs = dict[str, list[Entry]]
"""By the name of the file."""


def parse_lines(lines):
    return [Entry(NUMBER.sub("#", line), tuple(map(float, NUMBER.findall(line)))) for line in lines]


def parse_arrays(arrays):
    return [Entry(f"{name} {array.shape}", tuple(array.ravel().tolist())) for name, array in sorted(arrays.items())]


def parse_printed(text):
    return parse_lines(COMPARED_LINE.findall(text))


def parse_checkpoint(content):
    from mindspore.train.checkpoint_pb2 import Checkpoint  # the import takes seconds

    tensors = {item.tag: item.tensor for item in Checkpoint.FromString(content).value}
    arrays = {name: np.frombuffer(item.tensor_content, item.tensor_type.lower()) for name, item in tensors.items()}
    return parse_arrays(arrays)


def parse_summary(content):
    """Return the scalars of an event file. Each record has a length, a checksum, an event and another checksum."""
    from mindspore.train.summary_pb2 import Event

    entries = []
    stream = io.BytesIO(content)
    while len(header := stream.read(12)) == 12:
        event = Event.FromString(stream.read(struct.unpack("<Q", header[:8])[0]))
        stream.read(4)
        entries += [Entry(f"step {event.step:3} {item.tag}", (item.scalar_value,)) for item in event.summary.value]
    return entries


def parse_files(files):
    """Return the Outputs of files by name. The event files of a folder count as one, as in MindInsight."""
    outputs = {}
    for name, content in sorted(files.items()):
        if NOT_COMPARED.search(name):
            continue
        if SUMMARY.search(name):
            events = outputs.setdefault(SUMMARY.sub("events", name), [])
            events[:] = sorted({*events, *parse_summary(content)}, key=lambda entry: entry.label)
        elif name.endswith(".ckpt"):
            outputs[name] = parse_checkpoint(content)
        elif name.endswith(".npy") and content:
            outputs[name] = parse_arrays({"array": np.load(io.BytesIO(content))})
        else:
            outputs[name] = parse_lines(content.decode(errors="replace").splitlines())
    return outputs


def read_folder(folder, prefix=""):
    return {f"{prefix}{path.relative_to(folder)}": path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def average_entries(first, second):
    """Return the mean of two workers' entries, which is what the guide promises for losses and moving statistics."""
    assert [each.label for each in first] == [each.label for each in second], "the workers' outputs do not match"
    pairs = zip(first, second, strict=True)
    return [Entry(one.label, tuple(np.mean([one.values, other.values], 0).tolist())) for one, other in pairs]


def drop_repeats(entries):
    return list(dict.fromkeys(entries))


def list_differences(found: Outputs, expected: Outputs, tolerance):
    """Return the missing and the additional files, and the first difference in each other file."""
    differences = []
    if missing := sorted(expected.keys() - found.keys()):
        differences.append(f"missing: {', '.join(missing)}")
    if additional := sorted(found.keys() - expected.keys()):
        differences.append(f"additional: {', '.join(additional)}")
    for name in sorted(found.keys() & expected.keys()):
        if difference := find_difference(found[name], expected[name], tolerance):
            differences.append(f"{name}: {difference}")
    return differences


def find_difference(found, expected, tolerance):
    for number, (own, other) in enumerate(zip(found, expected, strict=False), 1):
        if own.label != other.label:
            return f"entry {number} is {own} instead of {other}"
        errors = np.abs(np.subtract(own.values, other.values))
        if not np.all(errors <= tolerance * np.maximum(1, np.abs(other.values))):
            return f"entry {number} is {own} instead of {other}, at a distance of {errors.max():.3g}"
    return f"{len(found)} entries instead of {len(expected)}" if len(found) != len(expected) else ""
