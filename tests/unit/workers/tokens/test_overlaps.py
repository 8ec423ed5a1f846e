"""Tokens that are listed twice: their detection, and validation samples that no source trains on."""

import json
import os
import shutil
from dataclasses import replace

import numpy as np
import pytest

from tests.unit.workers.tokens.corpora import join, load, make_documents, refused, write_output, write_pair
from workers.common.messages.reason import kind_of, parts_of
from workers.common.storage.checkpoints.lineage import relocate_inputs
from workers.common.storage.folder import FolderStorage
from workers.data.mixture import create_mixture
from workers.tokens import matching
from workers.tokens.matching import Place, ProbedFile, find_places
from workers.tokens.pinning import JobFiles
from workers.tokens.separation import separate_sources
from workers.tokens.stores import FileSystem

PARTS = [[list(range(start, stop))] for start, stop in ((1, 304), (304, 705), (705, 902), (902, 1400))]
"""Each token occurs once, so it identifies its sample."""
OPTIONS = {"length": 8, "validation": 7}


@pytest.fixture
def root(tmp_path):
    for number, part in enumerate(PARTS):
        write_pair(tmp_path / f"parts/c_{number}", part)
    write_pair(tmp_path / "merge/c", join(PARTS))
    return tmp_path


@pytest.fixture
def access(tmp_path):
    return JobFiles({}, storage=FolderStorage(tmp_path / "storage"), job="job")


def list_samples(dataset):
    return [tuple(dataset[index][2].tolist()) for index in range(len(dataset))]


def read_labels(*datasets):
    return {label for dataset in datasets for sample in list_samples(dataset) for label in sample}


def mix(sources, weights=None, phases=None, access=None, **options):
    opened = {name: load(files, access, **OPTIONS) for name, files in sources.items()}
    return create_mixture(opened, weights, phases, batch=1, seed=0, shuffle=True, separate=separate_sources, **options)


def list_codes(data):
    return [*map(kind_of, data.notes)]


def link(root):
    for suffix in ("bin", "idx"):
        os.symlink(root / f"parts/c_1.{suffix}", root / f"parts/latest.{suffix}")
    return [root / "parts"], 401


def copy_as_array(root):
    np.save(root / "copy.npy", np.array(join(PARTS[2]), np.int64))
    return [root / "parts", root / "copy.npy"], 197


def copy_output(root):
    write_output(root / "both/a", PARTS[:2])
    shutil.copytree(root / "both/a", root / "both/b")
    return [root / "both"], 704


def merge(root):
    return [root / "parts", root / "merge"], 1399


@pytest.mark.parametrize("repeat", [link, copy_as_array, copy_output, merge])
def test_a_dataset_names_repeated_tokens_and_trains_on_no_validation_sample(root, repeat):
    files, count = repeat(root)
    data = load(files, **OPTIONS)
    [note] = data.notes
    assert (kind_of(note), parts_of(note)["values"]["tokens"]) == ("tokens_listed_twice", f"{count:,}")
    held_out = read_labels(data.validation)
    everything = list_samples(load(files, length=8).train)
    assert list_samples(data.train) == [sample for sample in everything if held_out.isdisjoint(sample)]


@pytest.mark.parametrize(
    ("web", "good"),
    [("parts", "parts/c_1"), ("merge", "parts/c_0"), ("merge", "parts/c_[23]*"), ("parts/c_0", "merge")],
)
def test_a_later_source_yields_to_the_validation_samples_of_an_earlier_one(root, web, good):
    parent = mix({"web": root / web})
    data = mix({"web": root / web, "good": root / good}, {"web": 1}, {5: {"good": 1}})
    assert list_codes(data) == ["tokens_sources_overlap", "tokens_overlap_skipped"]
    assert data.train.sources["web"].fingerprint() == parent.train.sources["web"].fingerprint()
    assert list_samples(data.validation.sources["web"]) == list_samples(parent.validation)
    assert read_labels(data.validation).isdisjoint(read_labels(*data.train.sources.values()))
    alone = load(root / good, **OPTIONS).train
    held_out = read_labels(parent.validation)
    assert list_samples(data.train.sources["good"]) == [x for x in list_samples(alone) if held_out.isdisjoint(x)]
    assert data.train.sources["good"].fingerprint() != alone.fingerprint()
    assert ("good" in data.validation.sources) == (good == "merge")


@pytest.mark.parametrize("is_sequential", [False, True])
def test_one_middle_partition_of_megatron_is_found_in_its_merge(tmp_path, is_sequential):
    documents = make_documents(103)
    parts = [documents[21 * number :][:21] if is_sequential else documents[number::5] for number in range(5)]
    write_pair(tmp_path / "c_2024_text_document", join(parts))
    write_pair(tmp_path / "c_2024_3_text_document", parts[3])
    data = mix({"web": tmp_path / "c_2024_text_document", "good": tmp_path / "c_2024_3_text_document"})
    assert parts_of(data.notes[0])["values"]["tokens"] == f"{len(join(parts[3])):,}"


def test_of_sources_that_start_together_the_larger_keeps_its_samples(root):
    data = mix({"a": root / "parts/c_1", "b": root / "parts", "c": root / "merge"})
    assert [*data.validation.sources] == ["b"]
    assert read_labels(data.validation).isdisjoint(read_labels(*data.train.sources.values()))


def test_a_subset_keeps_the_only_validation_samples(root):
    sources = {"web": load(root / "parts", length=8), "good": load(root / "parts/c_1", **OPTIONS)}
    data = create_mixture(sources, None, None, batch=1, seed=0, shuffle=True, separate=separate_sources)
    assert len(data.validation) == 7
    assert read_labels(data.validation).isdisjoint(read_labels(*data.train.sources.values()))


def test_sources_without_shared_tokens_keep_their_samples(root):
    data = mix({"a": root / "parts/c_[01]*", "b": root / "parts/c_2"})
    assert data.notes == []
    assert data.train.sources["b"].fingerprint() == load(root / "parts/c_2", **OPTIONS).train.fingerprint()


@pytest.mark.parametrize(
    ("files", "code"), [("parts/c_3", "tokens_validation_overlap"), ("merge", "tokens_validation_copied")]
)
def test_validation_files_with_training_tokens_are_refused(root, files, code):
    with refused(code):
        load(root / "parts/c_3", validation_files=root / files)
    with refused(code):
        mix({"web": root / "parts/c_3"}, validation_sets={"held": load(root / files).train})


def test_a_job_of_the_previous_release_and_its_branch_keep_their_samples(root, access):
    sources = {"web": [root / "parts", root / "merge"], "good": root / "parts/c_1"}
    mix(sources, access=access)
    for path in (root / "storage").rglob("catalog.json"):
        record = json.loads(path.read_text())
        del record["keeps_overlaps"]
        path.write_text(json.dumps(record))
    for target, source in relocate_inputs(access.storage, "job", "branch").items():
        access.storage.copy(source, target)
    for each in (access, replace(access, job="branch")):
        os.utime(root / "parts/c_1.bin", ns=(0, 0))  # so that the branch describes the files again
        data = mix(sources, access=each)
        assert data.train.sizes == {"web": 2797 // 8 - 7, "good": 400 // 8 - 7}
        assert data.validation.sizes == {"web": 7, "good": 7}
        assert list_codes(data) == ["tokens_sources_overlap", "tokens_overlap_kept"]


def test_only_the_first_rank_reads_files_to_compare_them(root, access, monkeypatch):
    sources = {"web": root / "parts", "all": root / "merge"}
    first = mix(sources, access=access)
    monkeypatch.setattr(FileSystem, "read_range", None)
    again = mix(sources, access=access)
    assert (again.train.sizes, again.notes) == (first.train.sizes, first.notes)


def probe(name, tokens, reads):
    def read(offset):
        assert 0 <= offset <= len(tokens) - matching.PROBE_TOKENS
        reads.add((name, offset))
        return tokens[offset : offset + matching.PROBE_TOKENS].astype(np.float64).tobytes()

    return ProbedFile(name, len(tokens), "", read)


@pytest.mark.parametrize("first_document", [0, 1000, 70_000])
def test_files_that_share_only_their_first_and_last_documents_differ_and_cost_a_few_reads(first_document):
    generator = np.random.default_rng(0)
    shared = generator.integers(0, 50_000, first_document, np.uint16)
    bodies = [generator.integers(0, 50_000, 140_000 + number // 2, np.uint16) for number in range(40)]
    reads = set()
    files = [probe(str(number), np.concatenate([shared, body, shared]), reads) for number, body in enumerate(bodies)]
    assert find_places(files) == {}
    assert len(reads) <= len(files) * (2 if first_document < 65_536 else 40)


@pytest.mark.parametrize("repeated", [[], [40], range(3), range(97, 100)])
def test_many_parts_of_a_manifest_are_read_only_if_another_file_has_one(repeated):
    tokens = [np.arange(1000 * number, 1000 * number + 300 + number) for number in range(101)]
    reads = set()
    parts = [probe(f"out/{number:03}", tokens[number], reads) for number in range(100)]
    parts = [replace(part, checksum=part.name) for part in parts]
    other = np.concatenate([tokens[number] for number in repeated or [100]])
    places = find_places([*parts, replace(parts[7], name="twin/007"), probe("a", other, set())])
    assert places.pop("twin/007") == Place("out/007", 0)
    assert {name: place.container for name, place in places.items()} == {f"out/{each:03}": "a" for each in repeated}
    assert repeated or len(reads) < 20


def test_each_part_of_a_merge_is_placed_although_all_begin_alike():
    generator = np.random.default_rng(0)
    parts = [np.concatenate([np.arange(100), generator.integers(0, 50_000, 300 + size)]) for size in range(30)]
    files = [probe(str(number), part, set()) for number, part in enumerate(parts)]
    starts = np.cumsum([0, *map(len, parts)]).tolist()
    places = find_places([*files, probe("merge", np.concatenate(parts), set())])
    assert places == {str(number): Place("merge", starts[number]) for number in range(30)}
