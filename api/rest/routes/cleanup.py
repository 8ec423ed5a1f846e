"""Endpoints for job deletion, retention rules and storage use."""

from collections.abc import Collection, Sequence
from dataclasses import asdict, fields, replace
from typing import Annotated

from fastapi import APIRouter, Query, Request
from pydantic import BaseModel, ConfigDict, Field

from api.rest.access import Caller
from api.rest.audit_log import skip_audit_log
from api.rest.auth import OPERATORS
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import derive_model
from api.rest.schemas import Items
from api.sdk import cleanup as sdk
from service.backend import Backend
from service.control.lifecycle.retention import ClusterRule, Rule
from service.housekeeping.retention import find_due
from service.housekeeping.storage_usage import measure_usage
from service.store.job_state.retention import RetentionRules
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.disks import probe_disk

router = APIRouter()
MAX_DAYS = 36_500
MAX_LISTED = 1000
MAX_LOG_MIB_PER_HOUR = 1024
MIN_PROFILE_EVENTS = 10_000
MAX_PROFILE_EVENTS = 100_000_000
Days = Annotated[int, Field(ge=1, le=MAX_DAYS, strict=True)] | None
DryRun = Annotated[bool, Query(description="only list the jobs that the change would affect")]


class RetentionRule(BaseModel):
    """Retention periods in days after a job's end, and limits. Omitted or null means never, or the limit's default."""

    model_config = ConfigDict(extra="forbid")

    succeeded_days: Days = None
    failed_days: Days = None
    cancelled_days: Days = None
    checkpoint_days: Days = Field(None, description="delete all checkpoints except the final and the best one")
    log_mib_per_hour: Annotated[int, Field(ge=1, le=MAX_LOG_MIB_PER_HOUR, strict=True)] | None = Field(
        None, description="the output that each rank may log at once, and per hour after that"
    )
    profile_events: Annotated[int, Field(ge=MIN_PROFILE_EVENTS, le=MAX_PROFILE_EVENTS, strict=True)] | None = Field(
        None, description="the most events of each kind in a profile"
    )


class ClusterRetentionRule(RetentionRule):
    """The default retention rule, and the periods of data that belongs to no job."""

    input_days: Days = Field(None, description="delete bundles and uploads that no job uses")
    delivery_days: Days = Field(None, description="delete finished webhook deliveries")
    audit_days: Days = Field(None, description="delete audit entries")


class DeletedJob(derive_model(sdk.DeletedJob)):  # type: ignore[misc]
    """A job that was deleted. Its files are removed in the background."""


class Retention(derive_model(sdk.Retention)):  # type: ignore[misc]
    """The rule in effect for a team, or the cluster-wide default if `team` is null, and the jobs that are due."""


class RetentionList(Items[Retention]):
    """The cluster-wide default, followed by the caller's teams."""


class StorageUsage(derive_model(sdk.StorageUsage)):  # type: ignore[misc]
    """Storage use in bytes by team, and the largest jobs."""


class Disk(derive_model(sdk.Disk)):  # type: ignore[misc]
    """The size and the free space of a folder's disk in bytes, and the reason if it accepts no writes."""


class DiskList(Items[Disk]):
    """The disks of the home directory, the storage folder and the scratch folders."""


@router.delete("/v1/jobs/{job}", status_code=202)
def delete_job(job: str, back: Back) -> DeletedJob:
    """Permanently delete a job that has ended. It disappears at once, and its files are removed in the background."""
    refuse_read_only_disks(back)
    return DeletedJob(id=job, name=back.cleanup.delete_job(job, back.now()).name)


def refuse_read_only_disks(back: Backend) -> None:
    """Respond with 503 if a deletion could remove either a job's rows or its files, but not both."""
    for purpose, folder in back.disks.folders.items():
        if back.disks.holds_jobs(purpose):
            problem = probe_disk(folder)
            if kind_of(problem) == Code.DISK_READ_ONLY:
                raise Problem(503, Reason.of("deletion_refused", why=problem))


@router.get("/v1/disks")
def list_disks(back: Back) -> DiskList:
    """List the free space of Muster's folders. In a cluster, a node's scratch folder is listed while it runs ranks."""
    return DiskList(items=[Disk(**asdict(disk), problem_parts=disk.problem.parts) for disk in back.queries.disks()])


@router.get("/v1/storage")
def get_storage_usage(
    back: Back,
    caller: Caller,
    team: Annotated[str | None, Query(max_length=63, description="default: all of the caller's teams")] = None,
    limit: Annotated[int, Query(ge=0, le=MAX_LISTED, description="number of largest jobs")] = 10,
) -> StorageUsage:
    """Get the storage use by team, and the largest jobs. A file that a team's jobs share counts for the oldest."""
    if team is not None:
        caller.require_member(team)
        _load_rules(back, team)
    return StorageUsage(**measure_usage(back, caller.visible_teams if team is None else [team], limit))


@router.get("/v1/retention")
def list_retention(back: Back, caller: Caller) -> RetentionList:
    """List the cluster-wide retention rule and that of each of the caller's teams, with the jobs that are due."""
    rules = _load_rules(back, None)
    visible = caller.visible_teams
    teams = [team for team in rules.teams if visible is None or team in visible]
    due = _list_due(back, rules, teams)
    return RetentionList(items=[_describe_rule(rules, team, due) for team in (None, *teams)])


@router.put("/v1/retention", dependencies=OPERATORS)
def set_default_retention(
    body: ClusterRetentionRule, back: Back, request: Request, dry_run: DryRun = False
) -> Retention:
    """Replace the cluster-wide retention rule, which applies to teams without their own."""
    return _change_rule(request, back, None, ClusterRule(**body.model_dump()), dry_run)


@router.delete("/v1/retention", dependencies=OPERATORS)
def clear_default_retention(back: Back, request: Request, dry_run: DryRun = False) -> Retention:
    """Remove the cluster-wide retention rule."""
    return _change_rule(request, back, None, None, dry_run)


@router.get("/v1/teams/{team}/retention")
def get_team_retention(team: str, back: Back, caller: Caller) -> Retention:
    """Get the retention rule in effect for a team, and the jobs that are due."""
    caller.require_member(team)
    rules = _load_rules(back, team)
    return _describe_rule(rules, team, _list_due(back, rules, [team]))


@router.put("/v1/teams/{team}/retention")
def set_team_retention(
    team: str, body: RetentionRule, back: Back, caller: Caller, request: Request, dry_run: DryRun = False
) -> Retention:
    """Replace a team's retention rule. It overrides all cluster-wide periods. Requires the team's admin role."""
    caller.require_admin(team)
    return _change_rule(request, back, team, Rule(**body.model_dump()), dry_run)


@router.delete("/v1/teams/{team}/retention")
def clear_team_retention(team: str, back: Back, caller: Caller, request: Request, dry_run: DryRun = False) -> Retention:
    """Remove a team's retention rule, so that the cluster-wide one applies. Requires the team's admin role."""
    caller.require_admin(team)
    return _change_rule(request, back, team, None, dry_run)


def _load_rules(back: Backend, team: str | None) -> RetentionRules:
    """Return all rules. Responds with 404 if `team` does not exist."""
    rules = back.cleanup.retention.load_rules()
    if team is not None and team not in rules.teams:
        text = f"there is no team {team!r}; `muster whoami` lists your teams"
        raise Problem(404, Reason.of("team_not_found", team=team).with_text(text))
    return rules


def _change_rule(request: Request, back: Backend, team: str | None, rule: Rule | None, dry_run: bool) -> Retention:
    rules = _load_rules(back, team)
    rules = replace(rules, default=rule) if team is None else replace(rules, teams={**rules.teams, team: rule})
    result = _describe_rule(rules, team, _list_due(back, rules, _list_covered(rules, team)))
    if dry_run:  # in the audit log, a preview would look like a change
        skip_audit_log(request)
    else:
        back.cleanup.retention.set_rule(team, rule)
    return result


def _list_covered(rules: RetentionRules, team: str | None) -> list[str]:
    """Return the teams to which a team's rule, or the default for None, applies."""
    if team is not None:
        return [team]
    return [name for name, own_rule in rules.teams.items() if own_rule is None]


def _list_due(back: Backend, rules: RetentionRules, teams: Collection[str]) -> list[sdk.DueJob]:
    due = find_due(back, rules, teams, back.cleanup.retention.read_clock(back.now()))
    return [
        sdk.DueJob(
            id=job.id, name=job.name, team=job.team, phase=job.phase, action=decision.action, reason=decision.reason
        )
        for job, decision in due
    ]


def _describe_rule(rules: RetentionRules, team: str | None, due: Sequence[sdk.DueJob]) -> Retention:
    teams = set(_list_covered(rules, team))
    covered = [job for job in due if job["team"] in teams]
    if rules.teams.get(team or ""):
        source = "team"
    elif rules.default:
        source = "cluster"
    else:
        source = "none"
    # Clients send a changed copy of the rule back, so a team's rule must not have the cluster's own fields.
    rule_fields = fields(Rule if team else ClusterRule)
    rule = {field.name: getattr(rules.resolve(team), field.name) for field in rule_fields}
    limits = asdict(rules.resolve_limits(team))
    listed = covered[:MAX_LISTED]
    return Retention(team=team, source=source, rule=rule, limits=limits, due=listed, due_count=len(covered))
