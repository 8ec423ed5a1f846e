"""Which of a checkpoint's values a resumed job replaces with its program's."""

import numpy as np
import pytest

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.numerics.optimizer_state import map_stored_tensors
from workers.numerics.sampling import Sampling
from workers.numerics.state import Setting, State
from workers.rank.checkpoints.resuming import apply_settings, describe_sampling_change, digest_settings, digest_tensors

RATE = "optimizer/learning_rate"


def create_state(initial, stored, is_constant=False):
    return State({RATE: np.array(stored, "f4")}, (), settings={RATE: Setting(np.array(initial, "f4"), is_constant)})


def create_head(initial):
    return {"source": "j"} | ({} if initial is None else {"settings": digest_settings(create_state(initial, 0))})


@pytest.mark.parametrize(
    ("before", "stored", "now", "is_constant", "expected", "code"),
    [
        (4, 4, 2, False, 2, "resume_settings_applied"),
        ([4, 3], [4, 3], [4, 2], True, [4, 2], "resume_settings_applied"),
        (4, 4, 4, True, 4, None),
        (4, 1, 4, False, 1, None),  # the optimizer decays its own rate
        (4, 1, 4, True, 1, None),
        (None, 4, 2, True, 2, "resume_settings_applied"),  # checkpoints of earlier releases
        (None, 1, 4, False, 1, "resume_values_kept"),
    ],
)
def test_only_a_changed_setting_replaces_the_stored_value(before, stored, now, is_constant, expected, code):
    state = create_state(now, stored, is_constant)
    notes = apply_settings(state, create_head(before), {})
    assert state.arrays[RATE].tolist() == expected
    assert [has_code(note, code, names=RATE) for note in notes] == [True] * bool(code)


def test_a_restart_keeps_the_stored_value():
    state = create_state(2, 4, is_constant=True)
    assert (apply_settings(state, {}, {}), state.arrays[RATE]) == ([], 4)


def test_a_changed_setting_that_training_changed_too_is_refused():
    with pytest.raises(ProgramError, match=pattern("resume_trained_setting", name=RATE)):
        apply_settings(create_state(2, 1), create_head(4), {})


@pytest.mark.parametrize("stored", [{RATE: (9,)}, {}])
def test_a_rate_of_another_form_is_not_loaded(stored):
    assert map_stored_tensors(stored, create_state(2, 2)) == ({}, {RATE})


def test_an_elastic_script_opens_a_checkpoint_without_its_new_outputs_and_helper_parameters():
    stored = {"weight": (2,), "extra/muster_history": (8, 1), "optimizer/muster_outputs": (2,)}
    shapes = stored | {"extra/muster_history": (8, 3), "optimizer/muster_outputs": (4,), "extra/counter": ()}
    state = State({name: np.zeros(shape, "f4") for name, shape in shapes.items()}, ())
    targets, ignored = map_stored_tensors(stored, state)
    assert ([*targets], ignored) == (["weight"], shapes.keys() - {"weight"})
    assert map_stored_tensors(shapes, state)[1] == set()
    assert map_stored_tensors({}, State({"extra/counter": np.zeros(())}, ()))[1] == set()  # a program


def test_a_replaced_frozen_weight_is_noted():
    state = State({"scale": np.ones(2), "table": np.ones(2)}, ())
    frozen = digest_tensors(state, state.names)
    state.arrays["scale"][1] = 2
    (note,) = apply_settings(state, create_head(None), frozen)
    assert has_code(note, "resume_values_kept", names="scale")


def test_a_changed_sampler_is_described_by_field():
    theirs = Sampling(40, 4, 2, 0)
    assert has_code(describe_sampling_change(theirs, Sampling(48, 4, 2, 0)), "resume_other_samples", theirs=40, mine=48)
    reason = describe_sampling_change(theirs, Sampling(40, 4, 2, 0, drop_remainder=True))
    assert has_code(reason, "refused_versions", theirs="drop_remainder=False", mine="drop_remainder=True")
