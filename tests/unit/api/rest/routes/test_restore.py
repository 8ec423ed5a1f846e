"""What a restore keeps from the newer database, and how it reconciles rows with files."""

import gzip
import shutil
from contextlib import closing
from datetime import timedelta
from functools import partial
from itertools import count

import pytest
import sqlalchemy as sa

from service.control.lifecycle.retention import ClusterRule
from service.errors import Unsupported
from service.housekeeping.tasks import purge_deleted_jobs
from service.install import doctor, reconciliation
from service.install.restore import RestoreOptions, reconcile, restore_backup
from service.install.storage_setup import StorageOptions
from service.settings import Settings, load_settings
from service.store import tables as t
from service.store.access.audit_log import AuditLogFilter
from service.store.access.secrets import SecretStore
from service.store.engine import migrate
from service.store.job_state.webhooks import Webhook, WebhookStore
from service.store.recovery.backup import back_up
from service.store.recovery.grants import COLUMNS
from service.store.recovery.references import ReferenceStore
from service.store.resources.teams import TeamStore
from service.webhooks.encryption import Endpoint, encrypt_endpoint
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import clean_up_after, end, execute, list_ids, save, select, submit
from tests.support.servers.s3_server import SECRET_KEY, run_moto, run_seaweedfs
from tests.unit.api.rest.routes.test_sweeps import post as post_sweep
from workers.common.jobfolder import bundle
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints.lineage import abandon, retire, save_folder
from workers.common.storage.config import CONFIG_FILE, load_config, save_config

pytestmark = pytest.mark.slow
DAY = timedelta(days=1)
DIGEST = "d" * 64


class Site(Bench):
    """An API whose databases can be backed up and restored."""

    def __init__(self, home, database=None):
        super().__init__(home, database)
        self.settings = Settings(home=home, database=database or "")
        self.settings.save()
        self.secrets = SecretStore(self.engine, home)
        self.webhooks = WebhookStore(self.engine)
        self._archives = count()

    def back_up(self):
        back_up(self.settings, archive := self.settings.home / f"archive-{next(self._archives)}")
        self.now += timedelta(minutes=1)
        return archive

    def restore(self, archive, home=None, **options):
        """Return the report's names by kind, and its headings under the key ''."""
        self.close()
        report = restore_backup(home or self.settings.home, archive, RestoreOptions(**options), self.now)
        migrate(self.engine, "truth")
        migrate(self.bulk_engine, "bulk")
        return flatten(report)

    def add_secrets(self, *names):
        for name in names:
            self.secrets.put("default", name, f"{name} at {self.now}", "user", self.now, is_admin=True)

    def add_webhook(self, name):
        ciphertext = encrypt_endpoint(self.settings.home, name, Endpoint("https://hooks.example/x", "secret"))
        self.webhooks.add(Webhook(name, "default", ciphertext, ["failed"], self.now, "user"))

    def diagnose(self):
        return [(name, passed, text.partition(";")[0]) for name, passed, text in doctor._check_contents(self.settings)]


def flatten(report):
    names = {listing.kind: [*listing.names] for section in report for listing in section.listings}
    return names | {"": "\n".join(section.heading for section in report)}


@pytest.fixture
def site(tmp_path):
    yield (made := Site(tmp_path))
    made.close()


@pytest.fixture
def both(tmp_path, database):
    yield (made := Site(tmp_path, database))
    made.close()


def test_every_table_is_compared_or_known_to_grant_nothing():
    history = {"generations", "hosts", "events", "checkpoints", "epochs", "drills", "strikes", "profiles", "ranks"}
    history |= {"usage_records", "usage_totals", "deleted_job_totals", "webhook_deliveries", "bundles", "pruned_jobs"}
    operation = {"lease", "nodes", "queue", "unused_inputs", "trials", "muster_installation"}
    assert t.metadata.tables.keys() - COLUMNS.keys() <= history | operation | {"job_storage", "team_storage"}


def test_a_stopped_sweep_stays_stopped(both):
    paused, cancelled, deleted, untouched = (post_sweep(both).json()["id"] for _ in range(4))
    archive = both.back_up()
    both.backend.sweeps.request(paused, "pause")
    both.backend.sweeps.request(cancelled, "cancel")
    both.backend.sweeps.delete(deleted)
    assert paused in both.restore(archive)["paused sweeps"][0]
    found = {row["id"]: row["desired"] for row in both.backend.sweeps.list_active()}
    assert found == {paused: "pause", cancelled: "cancel", untouched: "run"}
    assert both.backend.sweeps.list_runs(deleted) == []


def test_every_kind_of_withdrawal_stays_in_effect(both):
    identity = both.backend.identity
    retention = both.backend.cleanup.retention
    now = both.now
    clients = {name: both.member(name, "vision", "admin") for name in ("ann", "bob", "cy", "di", "eve")}
    identity.update_user("eve", is_operator=True, issuer="https://id.example", subject="old")
    session = identity.tokens.create_session("eve", now, DAY)
    join = identity.join_tokens.create("n", "eve", now, DAY)
    identity.save_oidc({"issuer": "https://id.example"})
    both.add_team("gone")
    both.add_secrets("DELETED", "REPLACED", "KEPT")
    both.add_webhook("wh_1")
    both.webhooks.allow("https://hooks.example/", now)
    retention.set_rule(None, ClusterRule(failed_days=7, cancelled_days=7))
    cancelled, paused, deleted, expired, untouched = (submit(both) for _ in range(5))
    archive = both.back_up()

    token = identity.tokens.list_tokens("ann")[0]["id"]
    assert both.operator.delete(f"/v1/tokens/{token}").is_success
    identity.update_user("bob", is_disabled=True)
    identity.remove_member("vision", "cy")
    identity.set_member("vision", "di", "member")
    identity.set_member("default", "di", "admin")
    identity.update_user("eve", is_operator=False, subject="new")
    identity.add_user("late", is_disabled=True, issuer="https://id.example", subject="old")
    identity.tokens.end_session(session)
    identity.join_tokens.revoke(join["id"], now)
    identity.save_oidc(None)
    TeamStore(both.engine).delete("gone")
    both.secrets.delete("default", "DELETED", "user", is_admin=True)
    both.add_secrets("REPLACED")
    both.webhooks.remove("default", "wh_1")
    both.webhooks.disallow("https://hooks.example/")
    retention.set_rule(None, ClusterRule(failed_days=30, succeeded_days=1))
    both.backend.requests.cancel(cancelled, now)
    both.backend.requests.pause(paused, True, now)
    both.backend.requests.use_link("nonce", now)
    for job in (deleted, expired):
        assert both.user.delete(f"/v1/jobs/{end(both, job)}").is_success
    both.backend.cleanup.drop_tombstone(expired)
    secrets = ReferenceStore(both.engine).list_secrets()
    entries = both.backend.audit_log.search(AuditLogFilter(), 100)

    for restores in (1, 2):
        report = both.restore(archive)
        assert [clients[name].get("/v1/jobs").status_code for name in clients] == [401, 401, 200, 200, 200]
        users = {user["name"]: user for user in identity.list_users()}
        assert (users["cy"]["teams"], users["di"]["teams"]) == ({}, {"vision": "member"})
        assert (users["eve"]["is_operator"], users["eve"]["subject"]) == (False, "new")
        assert identity.sign_in_subject("https://id.example", "old", ["fresh"], {})["is_disabled"]
        assert identity.tokens.find_grants([session]) == {}
        assert identity.join_tokens.find(join["token"])["revoked"] == now
        assert (identity.load_oidc(), identity.has_team("gone")) == (None, False)
        assert ReferenceStore(both.engine).list_secrets() == secrets
        assert (both.webhooks.list_webhooks("default"), both.webhooks.list_allowed()) == ([], [])
        assert retention.load_rules().resolve("vision") == ClusterRule(failed_days=30)
        assert not both.backend.requests.use_link("nonce", now)
        jobs = select(both.engine, sa.select(t.jobs.c.id, t.jobs.c.desired_run, t.jobs.c.desired_paused))
        assert sorted(jobs) == [(cancelled, "cancel", False), (paused, "run", True), (untouched, "run", False)]
        assert both.backend.audit_log.search(AuditLogFilter(), 100)[restores:] == entries
        assert report["deleted jobs"] == [f"{deleted} (job)", f"{expired} (job)"]
        assert (report["disabled users"], "Warning" in report[""]) == (["bob", "late"], False)
        both.now += timedelta(minutes=1)


def test_the_report_lists_reverted_settings_and_lost_additions(both):
    both.member("ann", "vision")
    cordon = {"node": "1", "kind": "cordon", "why": "", "at": both.now}
    execute(both.engine, sa.insert(t.cordons).values(name="repaired", **cordon))
    archive = both.back_up()
    assert "settings" not in both.restore(archive)[""]

    execute(both.engine, sa.update(t.teams).filter_by(name="vision").values(quota={"NPU": 8}))
    execute(both.engine, sa.update(t.scheduler).values(min_runtime=5))
    execute(both.engine, sa.update(t.cordons).values(lifted=both.now))
    execute(both.engine, sa.insert(t.cordons).values(name="faulty", **cordon))
    both.backend.cleanup.retention.set_rule(None, ClusterRule(log_mib_per_hour=64))
    both.backend.identity.add_user("bob")
    both.add_secrets("LATE")
    expected = {
        "team settings": ["vision quota is unset (was {NPU: 8})"],
        "cluster settings": ["scheduler min_runtime is 120.0 (was 5.0)"],
        "cordons": ["node faulty is unset (was cordon)", "node repaired is cordon (was unset)"],
        "retention periods and limits": ["cluster log_mib_per_hour is unset (was 64)"],
        "users of the previous database": ["bob"],
        "secrets of the previous database": ["default/LATE"],
    }
    report = both.restore(archive)
    assert {kind: report.get(kind) for kind in expected} == expected


def test_without_the_newer_database_the_report_lists_what_may_be_revived(site, tmp_path):
    site.member("ann", "vision")
    site.add_secrets("KEY")
    site.add_webhook("wh_1")
    job = submit(site)
    token = site.backend.identity.tokens.list_tokens("ann")[0]["id"]
    archive = site.back_up()
    for _ in range(2):
        report = site.restore(archive, tmp_path / "new")
        assert (report["tokens and sessions"], report["unfinished jobs"]) == (
            [f"{token} (test, of ann)"],
            [f"{job} (job)"],
        )
        assert "ann" in report["enabled users"]
        assert (report["undecryptable secrets"], report["undecryptable webhooks"]) == (
            ["default/KEY"],
            ["wh_1 (default)"],
        )


def test_rows_that_an_older_or_unrelated_database_lacks_are_not_deleted(site, tmp_path):
    first = submit(site)
    older = site.back_up()
    second = submit(site)
    ann = site.member("ann", "vision")
    newer = site.back_up()
    (tmp_path / "other").mkdir()
    other = Site(tmp_path / "other")
    other.now += DAY
    other.upload()
    unrelated = other.back_up()
    other.close()
    for mistake in (unrelated, older):
        site.restore(mistake)
        site.now += timedelta(minutes=1)
        report = site.restore(newer)
        assert (list_ids(site), ann.get("/v1/jobs").status_code) == ([first, second], 200)
        assert "tokens and sessions" in report
        newer = site.back_up()


@pytest.mark.parametrize("damage", ["table", "file", "newer schema"])
def test_a_damaged_database_gives_what_it_still_has(site, tmp_path, damage):
    bob = site.member("bob", "vision")
    job = submit(site)
    archive = site.back_up()
    site.backend.identity.update_user("bob", is_disabled=True)
    statements = {"table": ["DROP TABLE memberships"], "file": []}
    newer = ["UPDATE alembic_version SET version_num = '9999'", "ALTER TABLE users ADD COLUMN email TEXT"]
    for statement in statements.get(damage, newer):
        execute(site, sa.text(statement))
    site.close()
    if damage == "file":
        (tmp_path / "muster.db").write_bytes(b"garbage" * 1000)
    previous = (tmp_path / "muster.db").read_bytes()
    report = site.restore(archive)
    assert (bob.get("/v1/jobs").status_code, list_ids(site)) == (200 if damage == "file" else 401, [job])
    assert report.get("memberships") == (None if damage == "newer schema" else ["bob (member of vision)"])
    assert (tmp_path / "before-1/muster.db").read_bytes() == previous


def test_files_that_were_copied_back_survive_and_their_job_can_be_undeleted(site, tmp_path):
    save(site, job := submit(site), 4)
    end(site, job)
    archive = site.back_up()
    copy = shutil.copytree(tmp_path / "storage", tmp_path / "copy")
    assert site.user.delete(f"/v1/jobs/{job}").is_success
    purge_deleted_jobs(site.backend)
    shutil.copytree(copy, tmp_path / "storage", dirs_exist_ok=True)
    assert site.restore(archive)["folders of unknown jobs"] == [f"jobs/{job}"]
    purge_deleted_jobs(site.backend)
    clean_up_after(site, days=1)
    with pytest.raises(Unsupported, match="--undelete nope"):
        site.restore(archive, undelete=["nope"])
    assert "agree" in site.restore(archive, undelete=[job])[""]
    assert list_ids(site) == [job]


def test_both_kinds_of_orphans_are_reported_and_kept_until_the_operator_decides(both):
    lost = submit(both)
    pruned = submit(both)
    for job, step in ((lost, 4), (lost, 8), (pruned, 4)):
        save(both, job, step)
    archive = both.back_up()
    both.storage.delete(f"{save_folder(lost, 8, 1)}/piece")
    save(both, pruned, 8)
    retire(both.storage, pruned, 1)
    save(both, later := submit(both), 4)
    inputs = [bundle.key(DIGEST), data_key(DIGEST)]
    for key in inputs:
        both.storage.put(key, b"of the later job")

    report = both.restore(archive)
    assert report["missing checkpoints"] == [f"{lost} (job) step 8"]
    assert (report["folders of unknown jobs"], report["jobs of the previous database"]) == (
        [f"jobs/{later}"],
        [f"{later} (job)"],
    )
    assert report["bundles and uploaded data of unknown jobs"] == inputs
    assert ReferenceStore(both.engine).load().jobs[pruned].checkpoints == {2: 8}
    for _ in range(3):
        clean_up_after(both, days=10)
    assert all(both.storage.size(key) for key in (*inputs, f"{save_folder(later, 4, 1)}/piece"))
    assert [passed for _, passed, _ in both.diagnose()] == [True, False, False, False, None]

    reconcile(both.settings, both.now, forgets_missing=True, deletes_orphans=True)
    assert [passed for _, passed, _ in both.diagnose()] == [True, True]
    for _ in range(2):
        clean_up_after(both, days=10)
    assert not any(both.storage.size(key) for key in (*inputs, f"{save_folder(later, 4, 1)}/piece"))
    assert both.storage.size(f"{save_folder(lost, 4, 1)}/piece")


def test_doctor_finds_missing_files_and_undecryptable_secrets(site, tmp_path):
    site.add_secrets("KEY")
    site.add_webhook("wh_1")
    save(site, job := submit(site), 4)
    end(site, job, "SUCCEEDED", result={})
    save(site, deleted := submit(site), 4)
    site.backend.cleanup.delete_job(end(site, deleted), site.now)
    site.storage.put(data_key(DIGEST), b"unused, which is normal")
    assert [passed for _, passed, _ in site.diagnose()] == [True, True]
    (tmp_path / "secrets.key").write_text("0" * 64)
    abandon(site.storage, job)
    site.storage.delete(bundle.key(site.digest))
    assert site.diagnose() == [
        ("secrets", False, "undecryptable secrets (1): default/KEY"),
        ("secrets", False, "undecryptable webhooks (1): wh_1 (default)"),
        ("files", False, f"missing checkpoints (1): {job} (job) step 4"),
        ("files", False, f"succeeded jobs without files (1): {job} (job)"),
        ("files", False, f"jobs without their code bundle or uploaded data (1): {job} (job)"),
    ]


def test_doctor_warns_about_an_open_oidc_configuration(site):
    site.backend.identity.save_oidc(config := {"issuer": "https://id.example", "create_users": True})
    assert site.diagnose()[0][:2] == ("oidc", None)
    site.backend.identity.save_oidc(config := config | {"allow_everyone": False})
    assert site.diagnose()[0][:2] == ("oidc", None), "removed users keep their access"
    site.backend.identity.save_oidc(config | {"reauthenticate_after": 3600})
    assert site.diagnose()[0][0] == "secrets"


def test_doctor_stops_at_its_time_limit_with_a_bounded_report(site, monkeypatch):
    submit(site)
    row = select(site.engine, sa.select(t.jobs))[0]._asdict()
    with site.engine.begin() as connection:
        connection.execute(sa.insert(t.jobs), [row | {"id": f"n{number}"} for number in range(3000)])
        saved = {"number": 1, "step": 4, "generation": 1, "at": site.now}
        connection.execute(sa.insert(t.checkpoints), [saved | {"job": f"n{number}"} for number in range(3000)])
    ticks = count()
    monkeypatch.setattr(reconciliation, "monotonic", lambda: next(ticks) / 10)  # a slow storage
    _, missing, stopped = site.diagnose()
    assert missing[2].startswith("missing checkpoints (199): ")
    assert (missing[2].endswith(" and 189 more"), stopped[1]) == (True, None)


@pytest.mark.parametrize("store", ["moto", pytest.param("seaweedfs", marks=pytest.mark.endurance)])
def test_an_empty_home_takes_the_endpoint_from_the_backup(tmp_path, request, store):
    postgres = None if store == "moto" else request.getfixturevalue("postgres")
    site = Site(tmp_path, postgres and postgres.fresh())
    with closing(site), run_moto() if store == "moto" else run_seaweedfs(tmp_path / "s3") as server:
        restore = partial(site.restore, home=(home := tmp_path / "new"), database=postgres and postgres.empty())
        save_config(tmp_path / CONFIG_FILE, config := server.config("restored"))
        site.storage = open_storage(config.url, config)
        site.storage.put(bundle.key(site.digest), site.data)
        for step in (4, 8):
            save(site, job := "j1" if step == 8 else submit(site), step)
        archive = site.back_up()
        site.storage.delete(f"{save_folder(job, 8, 1)}/piece")
        site.storage.put("jobs/later/result.json", b"{}")
        with pytest.raises(Unsupported, match=f"files are in {config.url} at {config.endpoint}"):
            restore(archive)
        options = {"storage": StorageOptions(config.url), "environment": server.environment()}
        for _ in range(2):
            assert "folders of unknown jobs" not in restore(archive, **options), "the bucket has another owner"
        reconcile(load_settings(home), site.now, adopts=True)
        report = restore(archive, **options)
    assert load_config(home / CONFIG_FILE) == config
    assert (report["missing checkpoints"], report["folders of unknown jobs"]) == (
        [f"{job} (job) step 8"],
        ["jobs/later"],
    )
    assert SECRET_KEY.encode() not in gzip.decompress(archive.read_bytes())
