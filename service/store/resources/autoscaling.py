"""The repository of node autoscaling: the operator's bounds, the controller's status, and the instances."""

from collections.abc import Callable
from dataclasses import asdict

import msgspec
import sqlalchemy as sa

from service.control.state.workers import Inventory, WorkerBounds, WorkerStatus
from service.store.engine import reading, writing_in_turn
from service.store.lease import writing_as_leader
from service.store.repository import Repository
from service.store.rows import columns_of, message_from
from service.store.tables.scheduling import autoscaling
from workers.common.messages.reason import Reason

BOUNDS = sa.select(autoscaling.c.min_workers, autoscaling.c.max_workers)
STATUS = sa.select(autoscaling.c.status, autoscaling.c.problem, autoscaling.c.problem_parts)
INVENTORY = sa.select(autoscaling.c.inventory)


class AutoscalingStore(Repository):
    """Operators write the bounds through the API, the controller the status, and the autoscaler the inventory."""

    def load_bounds(self) -> WorkerBounds:
        """Return the operator's bounds."""
        with reading(self._engine) as connection:
            return WorkerBounds(*connection.execute(BOUNDS).one())

    def update_bounds(self, change: Callable[[WorkerBounds], WorkerBounds]) -> WorkerBounds:
        """Atomically replace the bounds with `change(bounds)`, and return them."""
        with writing_in_turn(self._engine) as connection:
            bounds = change(WorkerBounds(*connection.execute(BOUNDS.with_for_update()).one()))
            connection.execute(sa.update(autoscaling).values(asdict(bounds)))
        return bounds

    def load_cluster_name(self) -> str:
        """Return the name that tags this installation's instances, unless the provider config sets one."""
        with reading(self._engine) as connection:
            return str(connection.execute(sa.select(autoscaling.c.cluster_name)).scalar_one())

    def load_status(self) -> tuple[WorkerStatus | None, Reason]:
        """Return the status, which is None without node autoscaling, and why requested workers do not arrive."""
        with reading(self._engine) as connection:
            row = connection.execute(STATUS).mappings().one()
        status = None if row["status"] is None else msgspec.convert(row["status"], WorkerStatus)
        return status, message_from(row, "problem")

    def show_status(self, status: WorkerStatus | None, problem: Reason, term: int) -> None:
        """Replace the status."""
        with writing_as_leader(self._engine, term) as connection:
            values = columns_of("problem", problem) | {"status": msgspec.to_builtins(status)}
            connection.execute(sa.update(autoscaling).values(values))

    def load_inventory(self) -> Inventory:
        """Return the provider's instances as last listed."""
        with reading(self._engine) as connection:
            return msgspec.convert(connection.scalar(INVENTORY) or {}, Inventory)

    def show_inventory(self, inventory: Inventory) -> None:
        """Replace the inventory."""
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.update(autoscaling).values(inventory=msgspec.to_builtins(inventory)))
