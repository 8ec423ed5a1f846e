"""Fractional epochs, from the spec to a rank's number of steps."""

import msgspec
import pytest

from workers.common.spec.model import JobSpec
from workers.common.spec.work import build_work
from workers.common.wire.protocol import Work, decode, encode
from workers.numerics.sampling import Sampling

FIELDS = {"name": "a", "bundle": "0" * 64, "program": "program:build", "shard_batch": 1}


@pytest.mark.parametrize(("epochs", "steps"), [(0.1, 3), (0.001, 1), ("1.51", 46), (2, 60)])
def test_a_fraction_is_rounded_up_to_a_step(epochs, steps):
    sent = encode(build_work(JobSpec.model_validate(FIELDS | {"epochs": epochs}), "job", 1, "/storage"))
    assert Sampling(30, 1, 1, 0).steps_total(*decode(Work, sent).duration) == steps
    assert type(msgspec.msgpack.decode(sent)["epochs"]) is int, "hosts of 0.2.0 must decode it"


def test_whole_epochs_are_stored_as_an_integer():
    assert '"epochs":2,' in JobSpec.model_validate(FIELDS | {"epochs": 2.0}).model_dump_json()
