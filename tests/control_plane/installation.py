"""An installation whose controller, housekeeping and checkpoint files are real, and whose ranks only count steps."""

from dataclasses import replace
from datetime import timedelta
from random import Random

import numpy as np
import sqlalchemy as sa

from service.backend import Backend
from service.control.lifecycle.retention import MAX_INTERVAL
from service.controller.reconciler import Reconciler
from service.controller.storage_tasks import InlineExecutor, StorageTasks
from service.controller.stores import Stores
from service.errors import StorageMismatch
from service.housekeeping.tasks import clean_up, purge_deleted_jobs
from service.install.ownership import tie_at_startup
from service.settings import load_settings
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.lease import new_term
from service.store.tables.cleanup import housekeeping
from tests.support.builders import spec
from tests.support.databases import Databases
from tests.support.fakes.world import FakeCluster, World
from workers.common.errors import RestoreError
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Reason
from workers.common.storage.backends import open_home_storage
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.wire.reports import Failure, Record, Restored


def build_weights(step):
    return np.full(16, step, np.float32)


class SavingWorld(World):
    """Fake ranks that save and load with the code of real ones."""

    def __init__(self, storage):
        super().__init__(storage, Random(0), {"a": 4.0})
        self.savers = {}

    def _restore(self, plan, group):
        try:
            loaded = load_newest(self.storage, plan.job, plan.restore.below)
        except RestoreError as error:
            for host in group:
                host.update_report(state="failed", failure=Failure("program", Reason.from_error(error), "", 0))
            return
        super()._restore(plan, group)
        step = loaded.step
        for host in group:
            restored = Restored(loaded.number, step, loaded.skipped)
            host.update_report(step=step, applied=step, entered=step, saved_step=step, restored=restored)

    def _save(self, plan, group):
        [host] = group
        if host.rank.saved_step == host.rank.step:
            return

        def report(save, number):
            host.outbox.add((Record("checkpoint", save.generation, save.step, "", float(number)),))
            host.update_report(saved=number, saved_step=save.step)

        saver = self.savers.setdefault((plan.job, host.order.work.host), Saver(self.storage, report))
        saver.reserve_numbers(plan.job, plan.last_number)
        saver.begin(Save(plan.job, host.rank.step, plan.generation, 0, 1, {}), {"w": build_weights(host.rank.step)})
        saver.wait()


class Installation(Databases):
    """A running service. Raises StorageMismatch if it refuses to start."""

    def __init__(self, home, now):
        self.settings = load_settings(home)
        self.home = self.settings.home
        self.now = now
        super().__init__(self.home, self.settings.database or None)
        engines = self.engine, self.bulk_engine
        if not tie_at_startup(engines, self.home):
            self.close()
            raise StorageMismatch(f"{home} does not start")
        self.storage = open_home_storage(self.home)
        self.back = Backend.open(engines, self.home, storage=self.storage, now=lambda: self.now, new_id=str)
        self.world = SavingWorld(self.storage)
        self.cluster = FakeCluster(self.world)
        stores = Stores.of(engines, new_term(self.engine, "simulated", now), self.storage, "the storage", self.home)
        self.stores = replace(stores, tasks=StorageTasks(InlineExecutor()))
        self.reconciler = Reconciler(self.stores, self.cluster, lambda: self.now, lambda: "ab" * 32, InlineExecutor())

    def submit(self, job, keep=3, **changes):
        fields = {"ranks": {"initial": 1, "max": 1}, "steps": 1000, "checkpoint": {"every_steps": 2, "keep": keep}}
        wanted = spec(**(fields | changes))
        self.storage.put(bundle.key(wanted.bundle), b"code")
        self.back.requests.submit(job, wanted, self.now)

    def advance(self, turns=1):
        for _ in range(turns):
            self.world.advance()
            self.now += timedelta(seconds=3)
            self.reconciler.run_once(self.cluster.wait(timedelta(0)))

    def advance_until(self, is_done):
        for _ in range(200):
            if is_done():
                return
            self.advance()
        raise AssertionError(f"stuck: {[(job.id, job.phase, job.reason) for job in self.read_jobs().values()]}")

    def read_rows(self, table):
        with reading(self.engine) as connection:
            return connection.execute(sa.select(table).order_by(*table.primary_key)).all()

    def read_jobs(self):
        return {row.id: row for row in self.read_rows(t.jobs)}

    def clean_up(self, days=0):
        """Run the housekeeping, as if it had been running for `days` since the last call."""
        self.now += timedelta(days=days)
        with writing(self.engine) as connection:
            connection.execute(sa.update(housekeeping).values(last_run=self.now - MAX_INTERVAL))
        clean_up(self.back)
        purge_deleted_jobs(self.back)
