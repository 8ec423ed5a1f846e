"""Tables of jobs, their ranks and the cluster's nodes."""

import sqlalchemy as sa
from sqlalchemy import CheckConstraint, Column, ForeignKeyConstraint, Index, MetaData, Table

from service.control.state.job import GenerationState, HostState, Phase
from service.store.utc import Utc


def _one_of(column: str, values: type[Phase] | type[GenerationState] | type[HostState]) -> CheckConstraint:
    listed = ", ".join(f"'{value.value}'" for value in values)
    return CheckConstraint(f"{column} IN ({listed})", name=f"{column}_known")


metadata = MetaData(
    naming_convention={"ix": "ix_%(table_name)s_%(column_0_name)s", "ck": "ck_%(table_name)s_%(constraint_name)s"}
)

jobs = Table(
    "jobs",
    metadata,
    Column("id", sa.String(40), primary_key=True),
    Column("name", sa.String(63), nullable=False),
    Column("spec", sa.JSON, nullable=False),
    Column("created", Utc, nullable=False),
    Column("owner", sa.String(255), nullable=False, server_default="user"),
    Column("team", sa.String(63), nullable=False, server_default="default"),
    Column("desired_priority", sa.String(8)),
    Column("desired_run", sa.String(10), nullable=False),
    Column("desired_ranks", sa.Integer),
    Column("is_pinned_by_user", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("desired_leaving", sa.JSON, nullable=False, server_default="[]"),
    Column("desired_paused", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("desired_divisor", sa.Integer, nullable=False, server_default="1"),
    Column("desired_save", sa.Integer),
    Column("desired_layout", sa.JSON(none_as_null=True)),
    Column("idempotency_key", sa.String(255)),
    Column("submitted_labels", sa.JSON(none_as_null=True)),  # NULL until the labels in `spec` are edited
    Column("note", sa.Text, nullable=False, server_default=""),
    Column("is_tracked", sa.Boolean),  # NULL: the spec has no `track`; false: the metrics export is incomplete
    Column("desired_version", sa.Integer, nullable=False, server_default="1"),
    Column("phase", sa.String(12), nullable=False),
    Column("reason", sa.Text, nullable=False),
    Column("reason_parts", sa.JSON(none_as_null=True)),
    Column("ending", sa.String(12)),
    Column("generation", sa.Integer, nullable=False, server_default="0"),
    Column("next_host", sa.Integer, nullable=False, server_default="1"),
    Column("step", sa.Integer, nullable=False, server_default="0"),
    Column("steps_total", sa.Integer, nullable=False, server_default="0"),
    Column("epoch", sa.Integer, nullable=False, server_default="0"),
    Column("samples", sa.BigInteger, nullable=False, server_default="0"),
    Column("replaying_from", sa.Integer),
    Column("not_before", Utc),
    Column("aim", sa.Integer),
    Column("queued_at", Utc),
    Column("is_suspended", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("lacks_files", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("suspensions", sa.Integer, nullable=False, server_default="0"),
    Column("started_at", Utc),
    Column("runtime", sa.Double, nullable=False, server_default="0"),
    Column("step_times", sa.JSON, nullable=False, server_default="[]"),
    Column("node_class", sa.String(64), nullable=False, server_default=""),
    Column("rank_release", sa.String(64), nullable=False, server_default=""),
    Column("exclusions", sa.JSON, nullable=False, server_default="[]"),
    Column("suspicions", sa.JSON, nullable=False, server_default="[]"),
    Column("layout", sa.JSON(none_as_null=True)),
    Column("whole_layout", sa.JSON(none_as_null=True)),
    Column("refused_layout", sa.JSON(none_as_null=True)),
    Column("room_since", Utc),
    Column("scaling", sa.String(16), nullable=False, server_default=""),
    Column("trouble", sa.Text, nullable=False, server_default=""),
    Column("metrics", sa.JSON, nullable=False),
    Column("probe", sa.JSON, nullable=False),
    Column("numeric_class", sa.JSON, nullable=False),
    Column("result", sa.JSON(none_as_null=True)),
    Column("failure", sa.JSON(none_as_null=True)),
    Column("version", sa.Integer, nullable=False, server_default="1"),
    Column("changed", Utc, nullable=False),
    _one_of("phase", Phase),
    CheckConstraint("desired_run IN ('run', 'cancel')", name="desired_run_known"),
    CheckConstraint("(phase = 'DRAINING') = (ending IS NOT NULL)", name="ending_while_draining"),
    CheckConstraint("phase <> 'SUCCEEDED' OR result IS NOT NULL", name="success_has_a_result"),
)
Index("ix_jobs_created", jobs.c.created)
Index("ix_jobs_idempotency_key", jobs.c.idempotency_key, unique=True)
Index("ix_jobs_is_tracked", jobs.c.is_tracked)
Index("ix_jobs_phase", jobs.c.phase)
Index("ix_jobs_team", jobs.c.team)

generations = Table(
    "generations",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("number", sa.Integer, primary_key=True, autoincrement=False),
    Column("state", sa.String(8), nullable=False),
    Column("hosts", sa.JSON, nullable=False),
    Column("why", sa.Text, nullable=False),
    Column("why_parts", sa.JSON(none_as_null=True)),
    Column("planned_at", Utc, nullable=False),
    Column("secret", sa.String(64), nullable=False),
    Column("seal", sa.Integer),
    Column("addresses", sa.JSON, nullable=False),
    Column("live_at", Utc),
    Column("ended_at", Utc),
    Column("from_step", sa.Integer),
    Column("ended_step", sa.Integer),
    Column("is_closing", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("parked_at", Utc),
    Column("symptom_at", Utc),
    Column("is_in_place", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("leaving", sa.JSON, nullable=False, server_default="[]"),
    Column("shares", sa.JSON, nullable=False, server_default="[]"),
    Column("layout", sa.JSON(none_as_null=True)),
    Column("smaller", sa.JSON(none_as_null=True)),
    Column("is_grid", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("outcome", sa.String(16), nullable=False, server_default=""),
    Column("cause", sa.Text, nullable=False, server_default=""),
    Column("cause_parts", sa.JSON(none_as_null=True)),
    Column("seconds", sa.JSON, nullable=False),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
    _one_of("state", GenerationState),
    CheckConstraint("(state = 'ENDED') = (ended_at IS NOT NULL)", name="ended_has_a_time"),
)
for _state in ("PLANNED", "LIVE"):
    Index(
        f"ix_generations_one_{_state.lower()}",
        generations.c.job,
        unique=True,
        sqlite_where=generations.c.state == _state,
        postgresql_where=generations.c.state == _state,
    )

hosts = Table(
    "hosts",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("number", sa.Integer, primary_key=True, autoincrement=False),
    Column("generation", sa.Integer, nullable=False),
    Column("node", sa.String(64), nullable=False),
    Column("node_name", sa.String(120)),
    Column("state", sa.String(8), nullable=False),
    Column("wanted_at", Utc),
    Column("leaves", sa.Text, nullable=False, server_default=""),
    Column("leaves_parts", sa.JSON(none_as_null=True)),
    Column("leaves_by", Utc),
    Column("leaves_from", sa.Integer),
    Column("seat", sa.Integer, nullable=False, server_default="0"),
    Column("next_layout", sa.JSON(none_as_null=True)),
    Column("next_seat", sa.Integer),
    Column("next_since", Utc),
    Column("is_ahead", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("fault", sa.String(16), nullable=False, server_default=""),
    Column("lost_at", Utc),
    Column("drained", sa.BigInteger, nullable=False, server_default="0"),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
    _one_of("state", HostState),
)
Index("ix_hosts_lost_at", hosts.c.lost_at)

events = Table(
    "events",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=True),
    Column("job", sa.String(40), nullable=False),
    Column("generation", sa.Integer, nullable=False),
    Column("at", Utc, nullable=False),
    Column("kind", sa.String(32), nullable=False),
    Column("text", sa.Text, nullable=False),
    Column("text_parts", sa.JSON(none_as_null=True)),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)
Index("ix_events_job", events.c.job, events.c.id)
Index("ix_events_kind", events.c.job, events.c.kind, events.c.id)

checkpoints = Table(
    "checkpoints",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("number", sa.Integer, primary_key=True, autoincrement=False),
    Column("step", sa.Integer, nullable=False),
    Column("generation", sa.Integer, nullable=False),
    Column("at", Utc, nullable=False),
    Column("is_deleted", sa.Boolean, nullable=False, server_default=sa.false()),
    Column("is_damaged", sa.Boolean, nullable=False, server_default=sa.false()),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)

epochs = Table(
    "epochs",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("epoch", sa.Integer, primary_key=True, autoincrement=False),
    Column("step", sa.Integer, nullable=False),
    Column("ledger", sa.String(64), nullable=False),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)

bundles = Table(
    "bundles",
    metadata,
    Column("digest", sa.String(64), primary_key=True),
    Column("size", sa.Integer, nullable=False),
    Column("created", Utc, nullable=False),
)

links = Table(
    "links",
    metadata,
    Column("nonce", sa.String(32), primary_key=True),
    Column("used", Utc, nullable=False),
)

lease = Table(
    "lease",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=False),
    Column("term", sa.Integer, nullable=False),
    Column("holder", sa.String(120), nullable=False),
    Column("taken", Utc, nullable=False),
    Column("until", Utc),
    CheckConstraint("id = 1", name="one_row"),
)

nodes = Table(
    "nodes",
    metadata,
    Column("id", sa.String(64), primary_key=True),
    Column("name", sa.String(120), nullable=False),
    Column("total", sa.JSON, nullable=False),
    Column("is_alive", sa.Boolean, nullable=False),
    Column("closed", sa.Text, nullable=False, server_default=""),
    Column("closed_parts", sa.JSON(none_as_null=True)),
    Column("leaves_by", Utc),
    Column("usage", sa.JSON(none_as_null=True)),  # cores and bytes that ranks use there, by job; see SCRATCH_KEY
    Column("labels", sa.JSON, nullable=False, server_default="{}"),
    Column("devices", sa.JSON, nullable=False, server_default="[]"),  # utilization, memory and health of accelerators
    Column("release", sa.String(64), nullable=False, server_default=""),  # empty while it is unknown
    Column("seen", Utc, nullable=False),
)

cordons = Table(
    "cordons",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=True),
    Column("node", sa.String(64), nullable=False),
    Column("name", sa.String(120), nullable=False),
    Column("kind", sa.String(10), nullable=False),
    Column("why", sa.Text, nullable=False),
    Column("why_parts", sa.JSON(none_as_null=True)),
    Column("at", Utc, nullable=False),
    Column("by", Utc),
    Column("lifted", Utc),
    Column("fault", sa.String(16), nullable=False, server_default=""),
    Column("jobs", sa.JSON, nullable=False, server_default="[]"),
    Column("owner", sa.String(255), nullable=False, server_default=""),
    CheckConstraint("kind IN ('cordon', 'drain', 'quarantine', 'release')", name="kind_known"),
)
Index("ix_cordons_lifted", cordons.c.lifted)

drills = Table(
    "drills",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=True),
    Column("job", sa.String(40), nullable=False),
    Column("faults", sa.JSON, nullable=False),
    Column("seed", sa.Integer, nullable=False),
    Column("twin", sa.String(40)),
    Column("created", Utc, nullable=False),
    Column("ended", Utc),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)
Index("ix_drills_job", drills.c.job)

strikes = Table(
    "strikes",
    metadata,
    Column("drill", sa.Integer, primary_key=True, autoincrement=False),
    Column("number", sa.Integer, primary_key=True, autoincrement=False),
    Column("job", sa.String(40), nullable=False),
    Column("fault", sa.String(12), nullable=False),
    Column("host", sa.Integer, nullable=False),
    Column("generation", sa.Integer, nullable=False),
    Column("term", sa.Integer, nullable=False),
    Column("at", Utc, nullable=False),
    Column("said", sa.Text, nullable=False, server_default=""),
    Column("noticed", Utc),
    ForeignKeyConstraint(["drill"], ["drills.id"]),
)
Index("ix_strikes_job", strikes.c.job)

profiles = Table(
    "profiles",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=True),
    Column("job", sa.String(40), nullable=False),
    Column("steps", sa.Integer, nullable=False),
    Column("created", Utc, nullable=False),
    Column("ended", Utc),
    Column("said", sa.Text, nullable=False, server_default=""),
    Column("said_parts", sa.JSON(none_as_null=True)),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)
Index("ix_profiles_job", profiles.c.job)

ranks = Table(
    "ranks",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("host", sa.Integer, primary_key=True, autoincrement=False),
    Column("rank", sa.Integer),  # NULL for a joining rank, which has no micro-batches either
    Column("generation", sa.Integer, nullable=False),
    Column("first_shard", sa.Integer),
    Column("end_shard", sa.Integer),
    Column("node", sa.String(64), nullable=False),
    Column("pid", sa.Integer, nullable=False),
    Column("state", sa.String(16), nullable=False),
    Column("shard_seconds", sa.Double, nullable=False, server_default="0"),
    Column("reduce_share", sa.Double, nullable=False, server_default="0"),  # fraction of a step
    Column("bubble_share", sa.Double, nullable=False, server_default="0"),
    Column("memory", sa.BigInteger, nullable=False, server_default="0"),  # bytes
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)
