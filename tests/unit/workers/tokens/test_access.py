"""Token files on a path and in S3: the locations' contract, keys, prefetching, outages, and files that change."""

import errno
import os
import shutil
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import count

import msgspec
import numpy as np
import pytest

from service.settings import ROOT
from tests.support.datasets.token_sources import read_catalog
from tests.support.eventually import eventually
from tests.support.servers.s3_server import BUCKET, FaultProxy, build_error, run_moto
from tests.support.servers.s3_vendors import HOST, AliyunOss
from tests.unit.workers.tokens.corpora import (
    edit_middle,
    join,
    load,
    make_documents,
    read_tokens,
    refused,
    touch,
    write_output,
    write_pair,
)
from workers.common.errors import StepAborted, StorageError, StorageUnavailable
from workers.common.messages.reason import Reason, kind_of, kinds_in
from workers.common.storage.checkpoints.lineage import relocate_inputs
from workers.common.storage.config import CONFIG_VARIABLE, NODE_PROXIES_VARIABLE, Timeouts, save_config
from workers.common.storage.folder import FolderStorage
from workers.common.storage.retrying import DELAYS
from workers.host.hang_rules import StartupClock
from workers.host.storage_access import export_access
from workers.rank.host_channel import HostChannel
from workers.tokens import locations, pinning
from workers.tokens.locations import open_location
from workers.tokens.pinning import JobFiles
from workers.tokens.prefetch import ENTRY_BYTES, PREFETCHER, Prefetcher
from workers.tokens.stores import FileChanged

PARTS = [make_documents(20, seed) for seed in range(2)]
TOKENS = join(join(part) for part in PARTS)
NUMBERS = count()
SLOW = Reason.of("storage_slow")


@pytest.fixture(scope="module")
def server():
    with run_moto() as made:
        yield made


@pytest.fixture
def proxy(server, monkeypatch):
    monkeypatch.setattr(locations, "TIMEOUTS", Timeouts(retry=0))
    monkeypatch.setattr("workers.common.storage.retrying.RETRY_SECONDS", 0.02)
    with FaultProxy(server) as made:
        yield made
    locations._open_bucket.cache_clear()


@pytest.fixture
def delays(monkeypatch):
    """The reported delays, by request."""
    reported = {}
    monkeypatch.setattr(DELAYS, "handler", lambda why, request: reported.update({request: why}))
    return reported


@dataclass
class Site:
    """A folder for a corpus, and a job that reads it."""

    root: str
    access: JobFiles

    def __truediv__(self, name):
        return open_location(f"{self.root}/{name}", self.access.environment)

    def write(self, *, has_manifest=False):
        write_output(self.root, PARTS, self.access.environment)
        if not has_manifest:
            (self / "manifest.json").delete()

    def load(self, **options):
        return load(self.root, self.access, **{"length": 50} | options).train

    def edit(self, name, change):
        file = self / name
        before = file.stat().version
        content = change(file.read())
        eventually(lambda: file.write(content) or file.stat().version != before)  # the clock may be coarse


def make_site(tmp_path, proxy=None):
    root = f"s3://{BUCKET}/语料 {next(NUMBERS)}" if proxy else str(tmp_path / "corpus")
    variables = proxy.job_variables() if proxy else {}
    return Site(root, JobFiles(variables, storage=FolderStorage(tmp_path / "storage"), job="job"))


@pytest.fixture(params=["path", "s3"])
def site(request, tmp_path):
    return make_site(tmp_path, request.getfixturevalue("proxy") if request.param == "s3" else None)


@pytest.fixture
def large(monkeypatch):
    """Treat each corpus as too large to hash at the first start."""
    monkeypatch.setattr(pinning, "MAX_HASHED_BYTES", 0)
    monkeypatch.setattr(pinning, "MIN_RECORDED_BYTES", 0)


def assert_reads_tokens(train):
    assert read_tokens(train) == TOKENS[: len(train) * train.length + 1]


def test_locations_list_read_and_write(site, monkeypatch):
    monkeypatch.setattr(locations, "CHUNK_BYTES", 4)
    names = ["a+b %41#?&=[1].txt", "sub/维基.txt"]
    for name in (*names, ".hidden", "sub/.cache/x"):
        (site / name).write(b"0123456789")
    assert [(str(each), each.size) for each in (site / "").list_files()] == [(f"{site.root}/{n}", 10) for n in names]
    assert [each.location.name for each in (site / "").list_files(is_recursive=False)] == names[:1]
    [file] = (site / names[0]).find_files()
    assert (site / "*/*.txt").find_files() == (site / "sub").find_files() == [(site / names[1]).stat()]
    assert ((site / "sub").stat(), (site / "su").find_files(), (site / "none").read()) == (None, [], None)
    assert (file.read_range(8, 5), [*file.stream(3)]) == (b"89", [b"3456", b"789"])
    for content in (b"9876543210", b"0"):
        site.edit(names[0], lambda _, content=content: content)
        with refused("tokens_file_modified", file, kind=FileChanged):
            file.read_range(4, 2)
    (site / "").remove_staging()
    file.location.delete()
    with refused("tokens_file_missing", file, kind=FileChanged):
        file.read_range(0, 1)


def test_a_glob_lists_only_the_folders_that_can_match(site):
    for name in ("a.npy", "b/c.npy", "other/d.npy"):
        (site / name).write(b"1")
    matched, listed = (site / "[ab]*").expand_glob()
    assert matched == listed == [(site / name).stat() for name in ("a.npy", "b/c.npy")]


def test_the_empty_objects_that_stand_for_folders_are_no_files(tmp_path, server):
    site = make_site(tmp_path, server)
    with server.connect() as client:
        for name in ("", "empty/", "sub/", "sub/deep/", "sub/deep/file"):
            client.put_object(Bucket=BUCKET, Key=f"{(site / '').key}/{name}", Body=b"")
    assert [str(file) for file in open_location(site.root, site.access.environment).list_files()] == [
        f"{site.root}/sub/deep/file"
    ]


def flip_middle(data):
    middle = len(data) // 4 * 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


@pytest.mark.parametrize(
    ("has_manifest", "change", "code"),
    [
        (False, flip_middle, "tokens_unverifiable"),
        (True, flip_middle, "tokens_file_differs"),
        (False, lambda data: data[:10], "tokens_file_resized"),
    ],
)
def test_a_changed_file_is_named_at_the_next_read_and_the_next_start(site, large, has_manifest, change, code):
    site.write(has_manifest=has_manifest)
    train = site.load()
    site.edit("part-00001.bin", change)
    assert train[0][0].tolist() == TOKENS[:50]
    with refused(code, "part-00001.bin"):
        train[-1]
    with refused(code, "part-00001.bin"):
        site.load()


def add_pair(site, name="added", dtype="uint16"):
    write_pair(site / name, make_documents(9, 9), dtype, site.access.environment)


def mark_unfinished(site):
    (site / "manifest.json").delete()
    (site / "unfinished.json").write(b"{}")
    add_pair(site, "part-00002")


def rewrite_manifest(site):
    manifest = msgspec.json.decode((site / "manifest.json").read())
    part = write_pair(site / "part-00002", make_documents(9, 9), environment=site.access.environment)
    (site / "manifest.json").write(msgspec.json.encode(manifest | {"parts": [*manifest["parts"], part]}))


ADDITIONS = {
    "0-first.bin": lambda site: add_pair(site, "0-first"),
    "wide.bin": lambda site: add_pair(site, "wide", "int32"),
    "lone.bin": lambda site: (site / "lone.bin").write(b"\0\0"),
    "half.idx": lambda site: add_pair(site, "half") or (site / "half.idx").write(b"MMID"),
    "empty.npy": lambda site: (site / "empty.npy").write(b""),
    "sub/part-00000.bin": lambda site: write_output(site / "sub", PARTS[:1], site.access.environment, end_token=1),
    "part-00002.bin": rewrite_manifest,
    "part-00002.idx": mark_unfinished,
}


def continue_job(site, job):
    """Return the site as a branch, a resumed clone or a replay of its job sees it."""
    storage = site.access.storage
    for target, source in relocate_inputs(storage, site.access.job, job).items():
        storage.copy(source, target)
    return Site(site.root, replace(site.access, job=job))


@pytest.mark.parametrize(("name", "add"), ADDITIONS.items())
def test_an_added_file_is_ignored_by_the_job_and_by_those_that_continue_it(site, large, name, add):
    site.write(has_manifest=True)
    fingerprint = site.load().fingerprint()
    add(site)
    for each in (site, continue_job(continue_job(site, "unstarted"), "branch")):
        data = load(site.root, each.access, length=50)
        assert (data.train.fingerprint(), data.train[0][0].tolist()) == (fingerprint, TOKENS[:50])
        assert [(kind_of(note), name in note) for note in data.notes] == [("tokens_added_ignored", True)]


def test_all_ranks_give_one_note_however_the_folder_grows(site):
    site.write()
    assert load(site.root, site.access).notes == ()
    add_pair(site)
    notes = load(site.root, site.access).notes
    add_pair(site, "0-later")
    assert load(site.root, site.access).notes == notes


def test_a_new_folder_does_not_hide_the_pair_of_its_name(site):
    write_pair(site / "web", join(PARTS), environment=site.access.environment)
    load(str(site / "web"), site.access)
    add_pair(site, "web/added")
    assert_reads_tokens(load(str(site / "web"), site.access, length=50).train)


def test_a_new_folder_that_cannot_be_listed_is_ignored(tmp_path, monkeypatch):
    def listdir(path):
        raise PermissionError(errno.EACCES, "Permission denied")

    site = make_site(tmp_path)
    site.write()
    site.load()
    monkeypatch.setattr(os, "listdir", listdir)
    assert_reads_tokens(site.load())


def test_a_branch_accepts_copies_and_gives_changed_files_another_fingerprint(site, large):
    site.write()
    fingerprint = site.load().fingerprint()
    add_pair(site)
    (site / "part-00000.bin").write((site / "part-00000.bin").read())  # on a path, with another time
    assert continue_job(site, "copied").load().fingerprint() == fingerprint
    site.edit("part-00000.bin", lambda data: data[::-1])
    assert continue_job(site, "edited").load().fingerprint() != fingerprint
    for name in ("part-00001.bin", "part-00001.idx"):
        (site / name).delete()
    assert continue_job(site, "removed").load().fingerprint() != fingerprint


def test_a_branch_verifies_copies_in_a_folder_that_is_being_extended(tmp_path, large):
    site = make_site(tmp_path)
    site.write(has_manifest=True)
    fingerprint = site.load().fingerprint()
    mark_unfinished(site)
    touch(tmp_path / "corpus/part-00000.bin")
    assert continue_job(site, "copied").load().fingerprint() == fingerprint
    edit_middle(tmp_path / "corpus/part-00000.bin")
    with refused("tokens_file_differs"):
        continue_job(site, "edited").load()


def test_removed_files_are_named(site):
    site.write()
    train = site.load()
    for name in ("part-00001.bin", "part-00001.idx"):
        (site / name).delete()
    for use in (site.load, lambda: train[-1]):
        with refused("tokens_file_missing", "part-00001.bin"):
            use()


def test_a_node_without_the_mount_fails_its_rank_and_not_the_job(tmp_path):
    site = make_site(tmp_path)
    site.write()
    train = site.load()
    shutil.rmtree(site.root)
    for use in (site.load, lambda: train[0]):
        with refused("tokens_node_lacks", site.root, kind=StorageError):
            use()


def test_a_copy_is_hashed_once_and_accepted(tmp_path, large, monkeypatch):
    hashed = []
    hash_file = pinning.hash_file
    monkeypatch.setattr(pinning, "hash_file", lambda file: hashed.append(file.location.name) or hash_file(file))
    site = make_site(tmp_path)
    site.write(has_manifest=True)
    running = [site.load(), site.load()]
    touch(tmp_path / "corpus/part-00000.bin")
    for train in running:
        assert_reads_tokens(train)
    touch(tmp_path / "corpus/part-00001.bin")
    for _ in range(2):
        assert_reads_tokens(site.load())
    assert hashed == ["part-00000.bin", "part-00001.bin"]


def test_a_small_corpus_is_verified_by_its_content(tmp_path):
    site = make_site(tmp_path)
    site.write()
    site.load()
    touch(file := tmp_path / "corpus/part-00000.bin")
    assert_reads_tokens(site.load())
    edit_middle(file)
    with refused("tokens_file_differs", file):
        site.load()
    site.write(has_manifest=True)
    edit_middle(file)
    with refused("tokens_checksum", file):
        load(site.root)


def test_uploaded_files_have_another_path_and_time_on_each_host(tmp_path, large):
    storage = FolderStorage(tmp_path / "storage")
    for host in ("first", "second"):
        write_pair(tmp_path / host / "data/a", join(PARTS))
        touch(tmp_path / "first/data/a.bin")
        assert_reads_tokens(load("data", JobFiles({}, str(tmp_path / host), {}, storage, "job"), length=50).train)
    assert len(storage.list("jobs/job")) == 1


@pytest.mark.parametrize("limit", [0, 1 << 20])
def test_the_fingerprint_depends_on_the_samples_and_not_on_the_location(tmp_path, proxy, monkeypatch, limit):
    monkeypatch.setattr(pinning, "MAX_HASHED_BYTES", limit)
    sites = [make_site(tmp_path), make_site(tmp_path, proxy)]
    for site in sites:
        write_pair(site / f"name {next(NUMBERS)}", PARTS[0][:3], environment=site.access.environment)
    write_pair(tmp_path / "other", [[token ^ 1 for token in each] for each in PARTS[0][:3]])
    options = [{}, {"length": 6}, {"validation": 1}, {"mask_documents": True}]
    fingerprints = [sites[0].load(**{"length": 5} | each).fingerprint() for each in options]
    assert sites[1].load(length=5).fingerprint() == fingerprints[0]
    assert len({*fingerprints, load(tmp_path / "other", length=5).train.fingerprint()}) == 5


def test_one_rank_reads_the_headers_of_many_files(tmp_path, monkeypatch, large):
    site = make_site(tmp_path)
    (tmp_path / "corpus").mkdir()
    for number in range(300):
        np.save(f"{site.root}/{number:03}.npy", [number])
    described = []
    describe = pinning.describe_listing
    monkeypatch.setattr(pinning, "describe_listing", lambda listing: described.append(1) or describe(listing))
    with ThreadPoolExecutor() as ranks:
        datasets = list(ranks.map(lambda _: site.load(length=299), range(3)))
    assert [read_tokens(train) for train in datasets] == [list(range(300))] * 3
    assert described == [1]


def test_samples_are_fetched_concurrently_once_and_by_range(tmp_path, proxy):
    site = make_site(tmp_path, proxy)
    site.write()
    train = site.load(length=20)
    proxy.requests.clear()
    proxy.bytes_read = 0
    proxy.fault = "stalled"
    for _ in range(2):
        train.prefetch(range(8))
    eventually(lambda: len(proxy.requests) == 8)
    proxy.fault = None
    assert join(train[index][0].tolist() for index in [*range(8), 0]) == TOKENS[:160] + TOKENS[:20]
    assert (len(proxy.requests), proxy.bytes_read) == (8, 8 * 21 * 2)


def test_the_cache_evicts_the_oldest_reads_and_forgets_errors():
    prefetcher = Prefetcher(3 * (100 + ENTRY_BYTES))
    reads = []
    for key in "abcadab":
        assert prefetcher.fetch(key, 100, lambda key=key: reads.append(key) or key) == key
        assert prefetcher.size <= prefetcher.capacity
    assert reads == list("abcdb")
    with pytest.raises(ZeroDivisionError):
        prefetcher.fetch("e", 100, lambda: 1 / 0)
    assert prefetcher.fetch("e", 100, lambda: "again") == "again"


@pytest.mark.parametrize("fault", ["down", "503"])
def test_an_outage_is_reported_and_waited_out_unless_the_wait_is_interrupted(
    tmp_path, proxy, delays, monkeypatch, fault
):
    def interrupt():
        raise StepAborted("paused")

    site = make_site(tmp_path, proxy)
    site.write()
    train = site.load()
    proxy.fault = fault
    with pytest.raises(StorageUnavailable):
        read_catalog(site.root, site.access.environment, timeout=0)
    monkeypatch.setattr(DELAYS, "interrupt", interrupt)
    with pytest.raises(StepAborted):
        train[0]
    assert [kinds_in(why) for why in delays.values()] == [{"data_awaited", "s3_failed"}]
    proxy.fault = None
    eventually(lambda: not any(delays.values()))
    assert_reads_tokens(train)


def test_a_delay_of_the_data_takes_precedence_in_the_status_and_counts_as_startup_progress():
    slow, failed, other = (Reason.of("data_awaited", origin="o", why=why) for why in (SLOW, "503", "500"))
    ours, theirs = socket.socketpair()
    with ours, theirs:
        channel = HostChannel(ours, host_gone=lambda: None)
        channel.report_storage_error("checkpoint")
        clock = StartupClock(0, step_timeout=60)
        shown = []
        for now, (why, request) in enumerate([(slow, 1), (failed, 2), (other, 1), ("", 2), ("", 1)]):
            channel.report_storage_delay(why, request)
            shown.append(channel.report.trouble)
            clock.observe_report(channel.report, now)
            clock.observe_cpu(0, now)
    assert shown == [slow, failed, failed, failed, "checkpoint"]
    assert clock.progress_seconds == 3


def test_a_python_without_the_s3_client_reads_a_bucket_when_the_storage_is_a_folder(tmp_path, server):
    code = """if True:
        import importlib.util, os, sys
        from workers.tokens.locations import open_location
        assert importlib.util.find_spec("obstore") is None
        open_location(sys.argv[1], os.environ).write(b"written")
    """
    (tmp_path / "msgspec").symlink_to(msgspec.__path__[0])  # every rank's environment has it
    variables = {"PYTHONPATH": str(ROOT)} | export_access(str(tmp_path)) | server.job_variables()
    file = make_site(tmp_path, server) / "file"
    subprocess.run([sys.executable, "-S", "-c", code, str(file)], cwd=tmp_path, env=variables, check=True)
    assert file.read() == b"written"


def test_a_network_file_system_that_loses_its_server_is_waited_for(tmp_path, delays, monkeypatch):
    def fail_once(*_):
        monkeypatch.setattr(os, "pread", pread)
        raise OSError(errno.ESTALE, "Stale file handle")

    site = make_site(tmp_path)
    site.write()
    train = site.load()
    pread = os.pread
    monkeypatch.setattr("workers.common.storage.retrying.RETRY_SECONDS", 0)
    monkeypatch.setattr(os, "pread", fail_once)
    assert train[0][0].tolist() == TOKENS[:50]
    assert list(delays.values()) == [""]


def test_a_forked_process_reads_a_path_and_refuses_a_bucket(tmp_path, proxy):
    sites = [make_site(tmp_path), make_site(tmp_path, proxy)]
    for site in sites:
        site.write()
    local, remote = (site.load() for site in sites)
    release = threading.Event()
    PREFETCHER.announce(local._describe_read(1)[0], 1, release.wait)  # pending at the time of the fork
    if (child := os.fork()) == 0:
        code = 1
        try:
            assert_reads_tokens(local)
            with refused("tokens_s3_forked"):
                remote[0]
            code = 0
        finally:
            os._exit(code)
    release.set()
    assert os.waitpid(child, 0)[1] == 0


class Recorder(FaultProxy):
    """Records the headers, and answers with `error` if `is_refused` accepts the request."""

    def __init__(self, server, error=None, is_refused=lambda request: True):
        super().__init__(server)
        self.headers = []
        self._error = error
        self._is_refused = is_refused

    def forward(self, request):
        self.headers.append(dict(request.headers))
        del request.headers["If-Match"]  # as some stores do
        if self._error and self._is_refused(request):
            return build_error(*self._error)
        request.headers["Authorization"] = "AWS4-HMAC-SHA256 Credential=a/b/us-east-1/s3/aws4_request"
        return super().forward(request)


def test_only_the_jobs_variables_give_access(tmp_path, server, monkeypatch):
    site = make_site(tmp_path, server)
    site.write()
    with Recorder(server) as recorder:
        save_config(tmp_path / "storage.json", recorder.config(""))
        for name, value in (recorder.job_variables() | {CONFIG_VARIABLE: str(tmp_path / "storage.json")}).items():
            monkeypatch.setenv(name, value)
        endpoint = {"AWS_ENDPOINT_URL": recorder.job_variables()["AWS_ENDPOINT_URL"]}
        for keys in ({}, {"AWS_ACCESS_KEY_ID": "id"}, {"AWS_SKIP_SIGNATURE": "false"}):
            with refused("tokens_s3_no_keys"):
                read_catalog(site.root, endpoint | keys)
        for name, code in [("AWS_SKIP_SIGNATURE", "tokens_flag"), ("AWS_ENDPOINT_URL", "tokens_s3_variables")]:
            with refused(code, name):
                read_catalog(site.root, recorder.job_variables() | {name: "maybe"})
        assert recorder.requests == []
        public = load(site.root, JobFiles(endpoint | {"AWS_SKIP_SIGNATURE": "True"}), length=50).train
        site.edit("part-00001.bin", flip_middle)
        with refused("tokens_file_differs"):
            public[-1]
        sent = {name.lower() for headers in recorder.headers for name in headers}
        assert sent & {"authorization", "if-match"} == {"if-match"}


@pytest.mark.parametrize(
    ("error", "code"),
    [
        ((403, "AccessDenied"), "tokens_s3_denied"),
        ((404, "NoSuchBucket"), "s3_no_bucket"),
        ((400, "AuthorizationHeaderMalformed"), "tokens_s3_wrong_region"),
        ((403, "SecondLevelDomainForbidden"), "tokens_s3_path_style"),
    ],
)
def test_a_refusal_names_the_jobs_remedy(server, error, code):
    with Recorder(server, error) as recorder, refused(code):
        read_catalog(f"s3://{BUCKET}/data", recorder.job_variables())


def test_one_prefix_does_not_list_its_folder_and_many_list_it_once(tmp_path, proxy, monkeypatch):
    site = make_site(tmp_path, proxy)
    site.write(has_manifest=True)
    prefixes = [f"{site.root}/part-0000{number}" for number in range(2)]
    monkeypatch.setattr("workers.tokens.listing.MAX_PROBED", 1)
    for taken, methods in [(1, ["GET"] * 2 + ["HEAD"] * 5), (2, ["GET"] * 3)]:
        proxy.requests.clear()
        assert read_catalog(prefixes[:taken], site.access.environment).manifest is not None
        assert sorted(method for method, _ in proxy.requests) == methods  # two listings at most, and the manifest


@pytest.mark.parametrize("max_probed", [0, 8])
def test_a_prefix_is_read_from_a_bucket_that_cannot_be_listed(tmp_path, server, monkeypatch, max_probed):
    monkeypatch.setattr("workers.tokens.listing.MAX_PROBED", max_probed)
    site = make_site(tmp_path, server)
    site.write()
    with Recorder(server, (403, "AccessDenied"), lambda request: "list-type" in request.path) as recorder:
        assert read_catalog(f"{site.root}/part-00000", recorder.job_variables()).tokens == len(join(PARTS[0]))
        with refused("tokens_s3_denied"):
            read_catalog(site.root, recorder.job_variables())


def test_a_virtual_hosted_store_is_reached_through_the_jobs_proxy(tmp_path, server, monkeypatch):
    with AliyunOss(server) as store:
        monkeypatch.setenv(NODE_PROXIES_VARIABLE, '{"http_proxy": "%s"}' % server.config().endpoint)  # noqa: UP031
        variables = {"AWS_ENDPOINT_URL": f"http://{HOST}", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true"}
        variables["http_proxy"] = store.job_variables()["AWS_ENDPOINT_URL"]
        site = Site(f"s3://{BUCKET}/oss", JobFiles(store.job_variables() | variables))
        site.write(has_manifest=True)
        assert_reads_tokens(site.load())
        assert {path.split("/")[2] for _, path in store.requests} == {f"{BUCKET}.{HOST}"}
