"""Grants and revokes a machine's pass of the HCCL checks, which `transport: auto` requires."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from api.doctor.errors import CheckFailed, CheckSkipped
from api.doctor.hccl import CHECKS, HcclFindings
from api.doctor.report import Result
from service.clock import utc_now
from workers.common.errors import StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.hccl_records import write_record
from workers.common.wire.hccl import COMMANDS, CheckedScope, HcclRecord

MAY_BE_INCONCLUSIVE = "hccl_speed", "hccl_abort"
"""They concern the benefit of HCCL, not its safety."""


def list_failures(results: Sequence[Result]) -> tuple[str, ...]:
    """Return the HCCL checks that failed, which revoke a pass."""
    return tuple(result.name for result in results if result.name in CHECKS and result.passed is False)


def list_obstacles(results: Sequence[Result]) -> list[str]:
    """Return the checks that withhold a pass: any that failed, and the HCCL checks that did not run."""
    failed = [result.name for result in results if result.passed is False]
    done = {result.name for result in results if result.passed or result.name in MAY_BE_INCONCLUSIVE}
    return list(dict.fromkeys([*failed, *(name for name in CHECKS if name not in done)]))


@dataclass(frozen=True, slots=True)
class Recorder:
    """Writes the records of one scope for the installation in `home`."""

    home: Path
    scope: CheckedScope

    def record(self, results: Sequence[Result], findings: HcclFindings) -> Reason:
        """Record the outcome for each machine, and describe a pass. Raises CheckSkipped or CheckFailed otherwise."""
        command = COMMANDS[self.scope]
        failed = list_failures(results)
        obstacles = list_obstacles(results)
        is_undecided = bool(obstacles) and not failed
        if is_undecided or not findings.statuses:
            raise CheckSkipped(Reason.of("doctor_record_kept", names=", ".join(obstacles), command=command))
        at = f"{utc_now():%Y-%m-%dT%H:%M:%SZ}"
        ranks = findings.covered_ranks
        bandwidth = findings.bandwidth if findings.is_full_size else 0.0
        survives_abort = any(result.name == "hccl_abort" and result.passed for result in results)
        records = {
            machine: HcclRecord(at, status.software, failed, ranks, bandwidth, findings.counts, survives_abort)
            for machine, status in findings.statuses.items()
        }
        try:
            paths = [write_record(self.home, machine, self.scope, record) for machine, record in records.items()]
        except (StorageError, OSError) as error:
            raise CheckFailed(Reason.of("doctor_record_failed", home=self.home, why=error)) from error
        if failed:
            raise CheckSkipped(Reason.of("doctor_record_revoked", paths=paths))
        counts = ", ".join(map(str, findings.counts))
        limits = [Reason.of("doctor_record_counts", counts=counts)] if counts else []
        return Reason.all([self._describe_pass(paths, ranks), *limits])

    def _describe_pass(self, paths: list[str], ranks: int) -> Reason:
        if self.scope == "cluster":
            return Reason.of("doctor_record_cluster", paths=paths, ranks=ranks, command=COMMANDS["node"])
        return Reason.of("doctor_record_node", paths=paths, ranks=ranks, home=self.home, command=COMMANDS["cluster"])
