"""A seeded state machine of what users, operators and disks do to an installation.

After every action, each job's newest intact checkpoint must still exist, unless a user or a retention rule has deleted
the job. No job may run from below that checkpoint while its files are only away. The oracle reads the stored bytes
itself, and shares no code with Muster's verification.
"""

import json
import os
import re
import shutil
from contextlib import closing, contextmanager, suppress
from itertools import count
from random import Random

from service.control.lifecycle.retention import Rule
from service.control.state.job import OVER
from service.errors import Conflict, StorageMismatch
from service.housekeeping.tasks import purge_deleted_jobs
from service.install.database_migration import prepare_switch
from service.install.restore import RestoreOptions, reconcile, restore_backup
from service.install.storage_migration import migrate_storage
from service.settings import Settings, load_settings
from service.store import tables as t
from service.store.recovery.backup import back_up
from tests.control_plane.installation import Installation, build_weights
from tests.support.builders import NOW
from workers.common.storage.checkpoints.lineage import branch
from workers.common.storage.checkpoints.verifying import find

MANIFEST = re.compile(r"jobs/([^/]+)/lineage/\d+\.json")
WEIGHTS = {
    "train": 10,
    "submit": 3,
    "branch": 2,
    "pause_and_resume": 4,
    "kill": 3,
    "cancel": 1,
    "delete": 1,
    "damage": 5,
    "vanish": 4,
    "bring_back": 3,
    "forget_missing": 1,
    "apply_rule": 4,
    "back_up": 2,
    "restore": 1,
    "restore_elsewhere": 2,
    "copy_home": 1,
    "move_home": 1,
    "migrate_database": 1,
    "migrate_storage": 1,
}
MAX_ACTIVE_JOBS = 3
EXPIRY_DAYS = 6


class Machine:
    """`new_database` and `new_bucket` return the targets of migrations, which are skipped without them."""

    def __init__(self, folder, seed, new_database=None, new_bucket=None):
        self.folder = folder
        self.random = Random(seed)
        self.new_database = new_database
        self.new_bucket = new_bucket
        self.names = count()
        self.home = folder / "home"
        self.home.mkdir()
        Settings(home=self.home).save()
        self.service = Installation(self.home, NOW)
        self.away = {}
        """The content of the files that have vanished, by key."""
        self.newest = {}
        """By job: the step of the newest intact checkpoint, including the files that are away."""
        self.given_up = set()
        """The jobs with files that are gone for good. A restore can bring back the rows of those files."""
        self.starts = set()
        self.backups = []
        self.log = []

    def run(self, length, weights=WEIGHTS):
        self.perform(*self.random.choices([*weights], [*weights.values()], k=length))

    def perform(self, *actions):
        """Perform the actions, and then check that every job that has its files back can end."""
        try:
            for action in ("submit", "train", "back_up", *actions, "bring_back", "finish"):
                self.log.append(action)
                getattr(self, action)()
                self.check()
        finally:
            self.service.close()

    def list_intact(self):
        """Return the manifests and keys of each job's intact checkpoints, by step."""
        storage = self.service.storage
        wanted = (key for key in storage.list("jobs") if MANIFEST.fullmatch(key) or key.endswith(".safetensors"))
        files = self.away | {key: storage.read(key) for key in wanted}
        intact = {}
        for key in filter(MANIFEST.fullmatch, sorted(files)):
            with suppress(json.JSONDecodeError):
                entry = json.loads(files[key])
                for piece in entry.get("pieces", ()):
                    data = files.get(piece["key"], b"")
                    if len(data) == piece["size"] and data.endswith(build_weights(entry["step"]).tobytes()):
                        intact.setdefault(entry["job"], {})[entry["step"]] = key, piece["key"]
        return intact

    def accept_losses(self):
        self.newest = {job: max(steps) for job, steps in self.list_intact().items()}

    def check(self):
        before = self.newest
        self.accept_losses()
        for job, step in before.items():
            assert self.newest.get(job, -1) >= step, f"{job} lost its checkpoint of step {step} after {self.log}"

    def advance(self, turns):
        for _ in range(turns):
            self.service.advance()
            for row in self.service.read_rows(t.generations):
                start = row.job, row.number, row.from_step
                if row.seal and row.from_step is not None and start not in self.starts:
                    self.starts.add(start)
                    self.check_start(row)

    def check_start(self, generation):
        intact = self.list_intact().get(generation.job, {})
        waited_for = [step for step, keys in intact.items() if not self.away.keys().isdisjoint(keys)]
        earlier = {row.step for row in self.service.read_rows(t.checkpoints) if row.generation < generation.number}
        skipped = [step for step in waited_for if step > generation.from_step and step in earlier]
        assert not skipped, f"{generation.job} started at step {generation.from_step}, not {skipped}, after {self.log}"

    def list_jobs(self, *, is_ended):
        return [job for job, row in self.service.read_jobs().items() if (row.phase in OVER) == is_ended]

    def pick(self, items):
        """Return a list with one of the items, if there is any."""
        return self.random.sample(sorted(items), min(1, len(items)))

    def pick_checkpoint(self):
        intact = self.list_intact()
        for job in self.pick(intact):
            newest = max(intact[job])
            yield job, *intact[job][self.random.choice([newest, newest, *self.pick(intact[job])])]

    @contextmanager
    def stopped(self):
        self.service.close()
        yield
        self.service = Installation(self.home, self.service.now)

    @property
    def is_local(self):
        """Whether it uses SQLite and a folder. Stopping a PostgreSQL installation takes a lease of real time."""
        return not (self.service.settings.database or self.service.storage.is_remote)

    def train(self):
        self.advance(self.random.randint(2, 16))

    def submit(self):
        if len(self.list_jobs(is_ended=False)) < MAX_ACTIVE_JOBS:
            steps = self.random.choice((6, 12, 40))
            self.service.submit(f"job{next(self.names)}", self.random.randint(1, 3), steps=steps)

    def branch(self):
        storage = self.service.storage
        for source in self.pick(self.service.read_jobs()):
            if start := find(storage, source, None):
                job = f"branch{next(self.names)}"
                branch(storage, start, job)
                self.service.submit(job, self.random.randint(1, 3), steps=start.step + 8, start_from={"job": source})

    def pause(self, jobs, is_paused):
        for job in jobs:
            with suppress(Conflict):
                self.service.back.requests.pause(job, is_paused, self.service.now)

    def pause_and_resume(self):
        jobs = self.pick(self.list_jobs(is_ended=False))
        self.pause(jobs, True)
        self.advance(8)
        self.pause(jobs, False)

    def kill(self):
        for name in self.service.world.hosts:
            self.service.world.kill_rank(name)

    def cancel(self):
        for job in self.pick(self.list_jobs(is_ended=False)):
            self.service.back.requests.cancel(job, self.service.now)
            self.advance(5)

    def delete(self):
        for job in self.pick(self.list_jobs(is_ended=True)):
            self.service.back.cleanup.delete_job(job, self.service.now)
            self.give_up(job)
            self.service.clean_up()

    def give_up(self, job):
        self.newest.pop(job, None)
        self.given_up.add(job)
        self.away = {key: data for key, data in self.away.items() if not key.startswith(f"jobs/{job}/")}

    def damage(self):
        """Truncate a file, or flip a bit long after its writer has verified it."""
        storage = self.service.storage
        for job, manifest, shard in self.pick_checkpoint():
            if self.away.keys().isdisjoint((manifest, shard)):
                key, is_flip = self.random.choice([(shard, True), (shard, True), (shard, False), (manifest, False)])
                data = storage.read(key)
                if not is_flip:  # a job may wait for the rest of a file
                    self.given_up.add(job)
                if storage.is_remote:  # an object's time cannot be set back
                    storage.replace(key, [data + b"!"])
                else:
                    storage.replace(key, [data[:-1] + bytes([data[-1] ^ 1] if is_flip else [])])
                    for aged in (manifest, shard):
                        os.utime(storage.place(aged), (0, 0))
        self.accept_losses()

    def vanish(self):
        storage = self.service.storage
        for job, manifest, shard in self.pick_checkpoint():
            folders = (storage.list(f"jobs/{job}{part}") for part in ("", "", "/lineage", "/saves"))
            for key in self.random.choice([[manifest], [shard], *folders]):
                if (data := storage.read(key)) is not None:
                    self.away[key] = data
                    storage.delete(key)

    def bring_back(self):
        storage = self.service.storage
        for key, data in self.away.items():
            if storage.put(key, data) and not storage.is_remote:
                os.utime(storage.place(key), (0, 0))
        self.away = {}

    def forget_missing(self):
        if self.is_local:
            self.given_up.update(key.split("/")[1] for key in self.away)
            self.away = {}
            self.accept_losses()
            with self.stopped():
                reconcile(load_settings(self.home), self.service.now, forgets_missing=True)

    def apply_rule(self):
        service = self.service
        service.back.cleanup.retention.set_rule("default", Rule(cancelled_days=EXPIRY_DAYS, checkpoint_days=1))
        jobs = service.read_jobs().values()
        service.clean_up(days=2)
        for job in jobs:
            if job.phase == "CANCELLED" and (service.now - job.changed).days >= EXPIRY_DAYS:
                self.give_up(job.id)

    def back_up(self):
        if self.is_local:
            self.backups.append(self.folder / f"backup{next(self.names)}")
            back_up(self.service.settings, self.backups[-1])

    def restore(self):
        if self.is_local:
            self.bring_back()  # a backup knows nothing of later files, so the manual asks for the storage first
            with self.stopped():
                restore_backup(self.home, self.random.choice(self.backups), RestoreOptions(), self.service.now)

    def restore_elsewhere(self):
        """Restore beside the running original, with the same storage. Whichever does not own it must delete nothing."""
        if not self.is_local:
            return
        self.bring_back()
        original = self.service
        home = self.folder / f"restored{next(self.names)}"
        home.mkdir()
        (home / "storage").symlink_to(original.storage.place(""))
        restore_backup(home, self.random.choice(self.backups), RestoreOptions(), original.now)
        if self.random.random() < 0.5:
            with suppress(StorageMismatch):
                reconcile(load_settings(home), original.now, deletes_orphans=True)
            return
        reconcile(load_settings(home), original.now, adopts=True)
        self.home = home
        self.service = Installation(home, original.now)
        with closing(original), suppress(StorageMismatch):
            delete_everything(original)

    def copy_home(self):
        copy = self.folder / f"copy{next(self.names)}"
        with self.stopped():
            shutil.copytree(self.home, copy, symlinks=True)
            with suppress(StorageMismatch), closing(Installation(copy, self.service.now)) as rehearsal:
                delete_everything(rehearsal)

    def move_home(self):
        with self.stopped():
            self.home = self.home.rename(self.folder / f"moved{next(self.names)}")

    def migrate_database(self):
        stored = self.service.settings
        if self.new_database and not stored.database:
            wanted = stored.model_copy(update={"database": self.new_database()})
            with self.stopped():
                prepare_switch(stored, wanted, lambda *_: None)
                wanted.save()

    def migrate_storage(self):
        if self.new_bucket and not self.service.storage.is_remote:
            jobs = self.list_jobs(is_ended=False)
            self.pause(jobs, True)
            self.service.advance_until(
                lambda: {row.phase for row in self.service.read_jobs().values()} <= {"WAITING", *OVER}
            )
            with self.stopped():
                migrate_storage(load_settings(self.home), self.new_bucket(), lambda *_: None)
            self.pause(jobs, False)

    def finish(self):
        def may_wait(job):
            # A branch cannot redo its first checkpoint, so it waits until it is cancelled.
            lacks_source = job.spec.get("start_from") and job.id not in self.newest
            return job.phase == "WAITING" and (lacks_source or job.id in self.given_up)

        service = self.service
        service.advance_until(lambda: all(job.phase in OVER or may_wait(job) for job in service.read_jobs().values()))


def delete_everything(service):
    for job, row in service.read_jobs().items():
        if row.phase in OVER:
            service.back.cleanup.delete_job(job, service.now)
    purge_deleted_jobs(service.back)
