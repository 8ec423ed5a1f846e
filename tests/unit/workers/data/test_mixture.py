"""A mixture in a rank: its samples, their announcement and their names, and the continuation of a checkpoint."""

import json
import threading
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.data.arrangement import arrange_data, create_sampling, list_mixture_notes
from workers.data.feed import Feed
from workers.data.mixture import create_mixture
from workers.data.naming import name_batches, name_samples, unpack_sample
from workers.data.prefetch import announcer
from workers.data.prefetch import loader as loading
from workers.numerics.ledger import expected_ledger
from workers.numerics.sampling import Sampling
from workers.program import Context, Evaluation, Program
from workers.rank.checkpoints.resuming import find_data_change
from workers.rank_hooks import RankHooks

MICRO_BATCHES = 4
SIZE = 2
BATCH = MICRO_BATCHES * SIZE


def columns(first, count, dtype=np.int32):
    """Return a source whose samples are numbered from `first`."""
    return np.arange(first, first + count, dtype=dtype), np.zeros((count, 3), np.float32)


class Objects:
    def __init__(self, first, count):
        self.numbers = range(first, first + count)

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, index):
        return self.numbers[index], np.zeros(3, np.float32)


class Remote(Objects):
    """A source that records what is announced and read."""

    def __init__(self, first, count):
        super().__init__(first, count)
        self.announced = []
        self.unannounced = []

    def prefetch(self, indices):
        self.announced += indices

    def __getitem__(self, index):
        if index not in self.announced:
            self.unannounced.append(index)
        return super().__getitem__(index)

    def name_sample(self, index):
        return f"part-0.bin, document {index}"


class Tokens(Remote):
    is_token_dataset = True
    tokens_per_sample = 1000

    def fingerprint(self):
        return str(self.numbers)


class Packed(Objects):
    def locate_sample(self, index):
        return [f"a.jsonl, line {self.numbers[index]}"]

    def unpack_sample(self, index):
        return Packed(10 * index, 2)


def mix(sources, weights=None, phases=None, *, seed=1, shuffle=True):
    hooks = RankHooks(make_mixture=partial(create_mixture, seed=seed, shuffle=shuffle))
    return Context(seed, {}, Path(), hooks, BATCH).mixture(sources, weights, phases)


def open_job(dataset, *, seed=1, shuffle=True, **parts):
    """Return the feed and the sampling of a rank."""
    program = arrange_data(Program(None, list, dataset, **parts), shuffle=shuffle, batch=SIZE, seed=seed)
    feed = Feed(program.dataset, program, seed)
    work = SimpleNamespace(shards=MICRO_BATCHES, shard_batch=SIZE, seed=seed, shuffle=shuffle)
    return feed, create_sampling(work, program, feed)


def read_numbers(dataset, steps, **options):
    feed, sampling = open_job(dataset, **options)
    places = ((step, number) for step in steps for number in range(sampling.occupied(step)))
    batches = [feed.fetch(sampling.ids(*place), sampling.epoch_of(place[0])).arrays[0] for place in places]
    assert {batch.dtype.name for batch in batches} == {"int32"}
    return np.concatenate(batches).tolist()


def test_each_source_uses_all_its_samples_before_it_repeats_one():
    sources = {"columns": columns(0, 7), "objects": Objects(100, 12), "late": Objects(200, 5)}
    data = mix(sources, {"columns": 2, "objects": 1}, {9: {"objects": 1, "late": 1}})
    numbers = read_numbers(data.train, range(15))
    for first, size, count in ((0, 7, 48), (100, 12, 48), (200, 5, 24)):
        own = [number - first for number in numbers if first <= number < first + 100]
        epochs = [tuple(own[begin : begin + size]) for begin in range(0, count - size + 1, size)]
        assert len(own) == count
        assert all(sorted(epoch) == list(range(size)) for epoch in epochs)
        assert len(set(epochs)) > 2
    assert min(numbers.index(number) for number in range(200, 205)) in (9 * BATCH, 9 * BATCH + 1)
    assert read_numbers(data.train, [13]) == numbers[13 * BATCH : 14 * BATCH]
    assert read_numbers(mix(sources, {"columns": 2, "objects": 1}, seed=2).train, [0]) != numbers[:BATCH]


def test_without_shuffle_each_source_keeps_its_own_order():
    data = mix({"a": columns(0, 3), "b": Objects(100, 5)}, {"a": 1, "b": 1}, shuffle=False)
    assert read_numbers(data.train, [0], shuffle=False) == [0, 100, 1, 101, 2, 102, 0, 103]


def test_every_step_of_a_stream_is_full_and_its_length_only_converts_epochs():
    _, sampling = open_job(
        mix({"a": columns(0, 7), "b": columns(0, 6), "unused": columns(0, 50)}, {"a": 1, "b": 5}).train
    )
    assert [sampling.steps_total(None, epochs) for epochs in (1, 2.5, 8)] == [2, 5, 13]
    assert sampling.ids(10**11, 3).tolist() == [8 * 10**11 + 6, 8 * 10**11 + 7]
    assert (sampling.epoch_of(9), sampling.samples_before(9), sampling.ends_epoch(1)) == (0, 72, False)
    stored = Sampling(**json.loads(json.dumps(sampling.to_json())))
    assert expected_ledger(stored, 5) == expected_ledger(Sampling(40, MICRO_BATCHES, SIZE, 0, shuffle=False), 5)


def test_only_a_token_dataset_becomes_a_stream_by_itself():
    numbers = read_numbers(Tokens(0, 20), range(3))
    assert numbers == read_numbers(mix({"default": Tokens(0, 20)}).train, range(3))
    assert numbers != read_numbers(Tokens(0, 20), range(3), seed=2)
    similar = Remote(0, 20)
    similar.tokens_per_sample = 1000
    assert read_numbers(similar, [0]) == Sampling(20, 1, BATCH, 1).ids(0, 0).tolist()
    assert not similar.announced


def test_the_validation_sets_are_joined_by_name():
    def split(first, count):
        return SimpleNamespace(train=columns(0, 9), validation=None if count is None else Objects(first, count))

    validation = mix({"b": split(20, 3), "a": split(10, 2), "c": split(0, 0), "d": split(0, None)}).validation
    assert validation.parts == {"a": range(2), "b": range(2, 5)}
    assert [validation[index][0] for index in range(len(validation))] == [10, 11, 20, 21, 22]
    assert mix({"a": split(0, None), "b": columns(0, 3)}).validation is None


@pytest.mark.parametrize(
    ("make", "code"),
    [
        (lambda: mix([columns(0, 3)]), "mixture_no_sources"),
        (lambda: mix({}), "mixture_no_sources"),
        (lambda: mix({"a": columns(0, 3), 1: columns(0, 3)}), "mixture_bad_name"),
        (lambda: mix({"a": iter([]), "b": columns(0, 3)}), "mixture_in_source"),
        (lambda: mix({"a": "/data/web", "b": columns(0, 3)}), "mixture_source_path"),
        (lambda: mix({"a": mix({"b": columns(0, 3)})}), "mixture_nested"),
        (lambda: open_job(mix({"a": Objects(0, 0), "b": columns(0, 3)}).train), "mixture_empty_source"),
        (lambda: open_job(columns(0, 3), evaluate=Evaluation(mix({"a": columns(0, 3)}).train)), "mixture_evaluated"),
        (lambda: open_job(mix({"a": columns(0, 3)})), "mixture_not_selected"),
    ],
)
def test_invalid_sources_are_refused(make, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        make()


def pad(items):
    longest = max(len(item[1]) for item in items)
    return np.array([item[0] for item in items], np.int32), np.zeros((len(items), longest), np.float32)


@pytest.mark.parametrize(
    ("rare", "found", "remedy"),
    [
        (columns(0, 3, np.int64), r"\(int64\[\], float32\[3\]\)", {"collate": pad}),
        ([(1, np.zeros(4, np.float32))], r"\(int32\[\], float32\[4\]\)", {"collate": pad}),
        (np.zeros(3, np.int32), r"\(int32\[\]\)", {"transform": lambda item, rng: np.int32(0)}),
        (dict(zip("xy", columns(0, 3), strict=True)), r"\{x, y\}", {"transform": lambda item, rng: np.int32(0)}),
    ],
)
def test_a_rare_source_that_does_not_fit_is_refused_in_the_first_step(rare, found, remedy):
    stream = mix({"common": columns(0, 9), "rare": rare}, {"common": 1}, {1000: {"common": 1, "rare": 1}}).train
    with pytest.raises(ProgramError, match=pattern("mixture_sources_differ", second="rare", other=f"{found}.*")):
        read_numbers(stream, [0])
    assert len(read_numbers(stream, [1000], **remedy)) == BATCH


@pytest.mark.parametrize("own", [range(MICRO_BATCHES), range(1, MICRO_BATCHES, 2), range(2, 3)], ids=str)
def test_a_rank_announces_its_own_samples_ahead_and_only_until_the_job_ends(monkeypatch, own):
    monkeypatch.setattr(announcer, "SAMPLES_AHEAD", 12)
    monkeypatch.setattr(loading, "WINDOW_SECONDS", 1e-9)
    monkeypatch.setattr(loading, "is_input_bound", lambda *_: True)
    source = Remote(0, 1000)
    feed, sampling = open_job(mix({"a": source}, shuffle=False).train, shuffle=False)
    safeguards = loading.Safeguards(lambda: pytest.fail("a worker would lack the source's threads"), int, 60)
    loader = loading.Loader(feed, sampling, RankHooks(steps=62), safeguards)
    expected = [
        index for step in (0, *range(50, 62)) for number in own for index in sampling.ids(step, number).tolist()
    ]
    for step in (0, 0, *range(50, 62)):  # the probe, and then a resumed job
        loader.begin_step(own)
        for number in (*own, own[0]):  # an interleaved pipeline returns to a micro-batch
            last = int(loader.fetch(step, number).ids[-1])
            if step > 50:
                assert set(expected[: expected.index(last) + 13]) <= set(source.announced)
    assert list(dict.fromkeys(index for index in source.announced if index)) == [index for index in expected if index]
    assert len(source.announced) < 5 * len(expected)
    assert not source.unannounced


def test_startup_reads_few_samples_and_announces_them_together():
    remote = Remote(0, 1000)
    tokens = {f"t{number}": Tokens(number, 1000) for number in range(50)}
    feed, sampling = open_job(mix(tokens | {"remote": remote}).train)
    sampling.digest_data()
    feed.fetch(sampling.ids(0, 0), 0)
    assert not any(source.unannounced for source in (remote, *tokens.values()))
    assert sum(bool(source.announced) for source in tokens.values()) <= 1 + SIZE


def test_samples_are_named_by_source_file_and_document():
    data = mix({"a": columns(0, 9), "b": Remote(0, 9), "c": Packed(5, 9)}, shuffle=False)
    feed, _ = open_job(data.train)
    expected = "source a: dataset index 1; source b: part-0.bin, document 1; source c: a.jsonl, line 6"
    assert name_samples(feed, [3, 4, 5], 0, 3) == expected
    assert has_code(name_samples(feed, [3, 4, 5], 0, 1), "and_more", count="2")
    documents = Feed(unpack_sample(data.train, 5), Program(None, list, ()), 0)
    assert name_samples(documents, [1], 0, 3) == "source c: a.jsonl, line 11"
    assert unpack_sample(data.train, 4) is None


def test_only_the_listed_documents_of_a_token_dataset_are_searched_for_and_all_at_once():
    source = Tokens(0, 9)
    together = threading.Barrier(4, timeout=30)

    def name_sample(index):
        together.wait()
        return f"document {index}"

    source.name_sample = name_sample
    feed, _ = open_job(source, shuffle=False)
    first, second = name_batches(feed, [[0, 1, 2], [3, 4]], 0, 2)
    assert first == "source default: document 0; source default: document 1 and 1 more"
    assert second == "source default: document 3; source default: document 4"


def test_the_notes_give_each_sources_tokens_or_samples_and_repetitions():
    data = mix({"web": Tokens(0, 1000), "chat": columns(0, 8)}, {"web": 3, "chat": 1}, {10: {"web": 1}})
    work = SimpleNamespace(duration=(10, None), monitor=None, evaluate_every=0)
    plan, unreached = list_mixture_notes(work, open_job(data.train)[1], [data.train])
    assert has_code(plan, "mixture_plan_tokens", name="web", tokens="60,000", share="75", epochs="0.06")
    assert has_code(plan, "mixture_plan_samples", name="chat", samples="20", share="25", epochs="2.5")
    assert kind_of(unreached) == "mixture_phase_unreached"
    plain = Sampling(10, 1, 1, 0)
    assert [*map(kind_of, list_mixture_notes(work, plain, [data.train]))] == ["mixture_wrapped"]
    assert list_mixture_notes(work, plain, [mix({"a": columns(0, 8)}).train]) == []


@pytest.mark.parametrize(
    ("digests", "evaluate_every", "warnings"),
    [("x x ", 5, []), ("x y ", 5, ["mixture_tokenizers_differ"]), ("x x ", 0, ["mixture_evaluated_once"])],
)
def test_a_likely_mistake_is_a_warning(digests, evaluate_every, warnings):
    sources = {name: Tokens(0, 100) for name in "abc"}
    for source, digest in zip(sources.values(), digests.split(" "), strict=True):
        source.tokenizer_digest = digest
    work = SimpleNamespace(duration=(10, None), monitor=object(), evaluate_every=evaluate_every)
    notes = list_mixture_notes(work, open_job(mix(sources).train)[1], [])
    assert [*map(kind_of, notes)] == ["mixture_plan", *warnings]


SOURCES = {"a": columns(0, 9), "b": Tokens(0, 9), "c": Objects(0, 9)}
WEIGHTS = {"a": 1, "b": 2, "c": 1}
PHASES = {2: {"a": 1, "b": 1}}


def describe_checkpoint(step):
    _, sampling = open_job(mix(SOURCES | {"late": columns(0, 4)}, WEIGHTS, PHASES | {step: {"late": 1}}).train)
    return json.loads(json.dumps({"sampling": sampling.to_json(), "mixture": sampling.describe_position(step)}))


def test_a_checkpoint_records_each_sources_position_and_the_phases_so_far():
    recorded = describe_checkpoint(5)["mixture"]
    assert recorded["phases"] == {"0": WEIGHTS, "2": {"a": 1, "b": 1}}
    assert {name: each["samples"] for name, each in recorded["sources"].items()} == {
        "a": 16,
        "b": 20,
        "c": 4,
        "late": 0,
    }
    # Stored checkpoints have these digests. Never update them.
    assert [recorded["sources"][name]["digest"][:8] for name in "abc"] == ["7ab45d70", "bb69a95d", "cfcc0d43"]


@pytest.mark.parametrize(
    ("sources", "weights", "phases", "code"),
    [
        (SOURCES, WEIGHTS, PHASES, None),
        (SOURCES | {"late": columns(7, 99)}, WEIGHTS, PHASES | {5: {"a": 1, "late": 3}}, None),
        (SOURCES | {"new": columns(0, 5)}, WEIGHTS, PHASES | {4: {"a": 1, "new": 3}}, "mixture_weights_changed"),
        (SOURCES, None, PHASES, "mixture_weights_changed"),
        ({"a": SOURCES["a"], "b": SOURCES["b"]}, None, None, "mixture_source_missing"),
        (SOURCES | {"a": columns(0, 10)}, WEIGHTS, PHASES, "mixture_source_resized"),
        (SOURCES | {"a": columns(1, 9)}, WEIGHTS, PHASES, "mixture_source_changed"),
        (SOURCES | {"b": Tokens(1, 9)}, WEIGHTS, PHASES, "mixture_source_changed"),
        (SOURCES | {"c": Objects(1, 9)}, WEIGHTS, PHASES, "mixture_source_changed"),
    ],
)
def test_a_restore_needs_the_same_samples_before_its_step(sources, weights, phases, code):
    change = find_data_change(describe_checkpoint(5), 5, open_job(mix(sources, weights, phases).train)[1])
    assert (change and kind_of(change)) == code


def test_a_stream_and_a_dataset_do_not_continue_each_other():
    head = describe_checkpoint(5)
    plain = Sampling(head["sampling"]["length"], MICRO_BATCHES, SIZE, 1)
    stream = open_job(mix(SOURCES, WEIGHTS, PHASES, seed=2).train, seed=2)[1]
    assert kind_of(find_data_change(head, 5, plain)) == "mixture_resumed_by_dataset"
    assert kind_of(find_data_change({"sampling": plain.to_json()}, 5, stream)) == "mixture_resumes_dataset"
    assert has_code(find_data_change(head, 5, stream), "refused_versions", theirs="seed=1", mine="seed=2")


def test_ranks_disagree_if_a_source_or_a_later_phase_differs():
    variants = [(SOURCES, PHASES), (SOURCES, PHASES | {10**6: {"a": 1}}), (SOURCES | {"c": Objects(1, 9)}, PHASES)]
    digests = [open_job(mix(sources, WEIGHTS, phases).train)[1].digest_data() for sources, phases in variants * 2]
    assert len(set(digests)) == len(variants)


@dataclass
class ReleasedSampling:
    """`Sampling` of 0.3.0, whose controller calls it with the stored fields, and whose ranks convert them."""

    length: int
    shards: int
    shard_batch: int
    seed: int
    drop_remainder: bool = False


def test_release_0_3_0_reads_the_sampling_of_a_dataset_but_not_of_a_stream():
    for read in (lambda stored: ReleasedSampling(**stored), partial(msgspec.convert, type=ReleasedSampling)):
        assert read(Sampling(9, 4, 2, 1).to_json()) == ReleasedSampling(9, 4, 2, 1)
        with pytest.raises((TypeError, msgspec.ValidationError)):
            read(describe_checkpoint(5)["sampling"])
