"""Generator of the error code reference, which shows each message fragment within a complete message."""

import re

from workers.common.messages.reason import CATALOGS, MESSAGES, SCRIPT_SUFFIX

ERRORS_HEAD = """# Error codes

Look up the code that a message shows in brackets. To start from a symptom, see
[Troubleshooting](../guides/troubleshooting.md).

## Reading a message

Codes are stable; wording is not. In JSON, fields such as `reason_parts` and `text_parts` hold the code as `kind` and
its arguments as `values`, which can contain nested messages. A rejected API request has them in `detail_parts`, and
for each invalid field in `errors_parts`. The tables are generated from the message catalogs.
A code that is part of a longer message is shown in **bold** within a typical one. See the
[glossary](glossary.md) for host, generation, replica and other terms.
An [elastic script](../guides/elastic.md) gets `CODE_in_script` instead of a `CODE` whose remedy suits only programs.

| Argument | Meaning |
|---|---|
| `{why}`, `{error}`, `{details}`, `{said}` | The cause: another message, a failure kind, or a Python or system error. |
| `{ranks}` | A count, such as "2 ranks". After the word "rank", a list of rank numbers. |
| `{least}`, `{most}`, `{wanted}` | A minimum, a maximum, and the expected or requested value. |
| `{now}`, `{then}` | The current layout or time, and the one it is compared with. |
| `{room}` | The resources per rank, then the free capacity: `4 CPUs per rank; free: 6 CPUs on node-a`. |
| `{resources}` | Amounts of CPUs, accelerators, memory and custom resources. |
| `{step}` | In a hang or crash, the number of steps completed before it. |
| `{source}` | The checkpoint that the ranks were given. A script that is rerun ignores it. |
| `{outcome}` | A [failure kind](../concepts/jobs.md#failure-kinds). |
| `{phase}` | The rank's [activity](#names-in-messages), such as `fetch` or `compute`. |
| `{wish}` | The spec field that requires something, such as `layout.stages`. |
| `{entry}` | The program's entry point, such as `program:build`. |
| `{key}` | A file's path within the checkpoint storage. |
| `{holds}` | A job that occupies capacity: its name, id and rank count. |
| `{hint}` | A spelling suggestion, or nothing. |
| `{who}` | The network, loss or cell that has the problem. |
| `{seen}` | A rank's stack trace or last output. |

## What happens next

| Message | Consequence |
|---|---|
| A `NOTE` or `DIVERGENCE` event | Training continues. |
| A `TROUBLE` event | The job waits or retries. |
| A `JOIN_FAILED` event | The running ranks continue, and Muster starts another rank after a backoff. |
| A crash, hang, lost node or storage error | Retried within the [budget](../guides/jobs.md#limiting-retries). |
| A rank of a starting job is rejected as incompatible | All ranks restart, within the `STARTUP` budget. |
| An exception within a step | The step is retried. The job fails if the exception repeats. |
| An invalid program, a non-finite loss, or inconsistent state | The job fails without a retry. |
| A program that does not support a new layout | The job keeps its previous layout. |

A job's spec is immutable. To change a field that a message names, submit a new job or
[clone this one](../guides/jobs.md#resuming-training).

## Names in messages

Uppercase names are [job phases](../concepts/jobs.md#job-phases), [failure kinds](../concepts/jobs.md#failure-kinds) or
event kinds. Lowercase names are activities, states, drill faults or health checks.

| Event kind or generation outcome | Meaning |
|---|---|
| `SUBMITTED`, `CANCEL`, `PAUSE`, `RESUME` | A user submitted the job, or asked to cancel, pause or resume it. |
| `SCALE`, `SAVE`, `PROFILE` | A user requested a rank count, a checkpoint or a profiler trace. |
| `SCALING`, `LAYOUT` | A scaling policy chose a rank count, or a layout change was requested or decided. |
| `JOINING`, `JOIN_FAILED` | New ranks are starting for a running job, or could not join it. |
| `NODE_EXCLUDED` | The job [excludes a bad node](../concepts/fault-tolerance.md#bad-nodes). |
| `LEAVE` | A rank is marked for eviction, and keeps training until it can leave. |
| `REGROUP`, `REGROUPED` | The next generation is planned, or has started training. |
| `RESCALE`, `FINISHED` | A generation ended for a change of ranks or layout, or after the last step. |
| `RESCALE` as an event | A running or parked job waits for capacity for more ranks. |
| `PAUSED` | A generation ended because a user paused the job. |
| `SUSPENDED` | The scheduler [preempted](../guides/scheduling.md#preemption) the whole job. |
| `TIMEOUT` | The job reached its `max_runtime`. |
| `WEBHOOK` | A webhook could not be delivered. |
| `SUPERSEDED` | A newer plan replaced a generation before it trained. |
| `EVIDENCE` | Diagnostics of a failed or hung rank. |
| `TROUBLE`, `TROUBLE_OVER` | A stall, or a storage, node or controller problem; the end of one of the first two. |
| `CHECKPOINT_SKIPPED` | A restore skipped a damaged checkpoint and used an older one. |
| `CHECKPOINT_KEPT` | Retention kept old checkpoints, because the newer ones or the storage failed a check. |
| `RESUMABLE`, `RERUN` | After a failure, a script resumes from its checkpoint, or starts again. |
| `CONTINUATION` | A script has stopped or failed: the step from which it continues, and the steps that are lost. |
| `CONFORMANCE` | The [comparison with plain MindSpore](../concepts/conformance.md) has begun, ended or been skipped. |
| `TRANSPORT` | Whether ranks exchange tensors through the host or [with HCCL](../decisions/hccl.md), and why. |
| `ANOMALY` | A [bad step](../guides/diagnosis.md#handling-bad-steps) was not applied. |
| `DIVERGENCE` | A repeated step gave another result or read other samples. |
| `UPGRADED` | The job continues on a newer release, or under its numerics. |
| `NOTE`, `DRILL`, `TRACKING` | A warning, an injected fault, or a problem with metric export. |

| Activity | The rank is |
|---|---|
| `fetch` | Loading a micro-batch. |
| `compute`, `compile` | Running the forward and backward passes, or compiling them for new shapes. |
| `send` | Exchanging partial sums or activations, or waiting for a peer to do so or to join the rendezvous. |
| `gather` | All-gathering the reduced gradients, or waiting for its peers' checkpoint shards. |
| `apply` | Running the optimizer step. |
| `evaluate`, `save`, `idle` | Evaluating, writing a checkpoint, or between steps. |
| `script` | Running a plain script's setup, its custom loop, or dataset sink mode. |

| Rank state | The rank is |
|---|---|
| `installing`, `starting`, `importing` | Installing requirements and data, starting, or importing libraries. |
| `building`, `compiling` | Running `build`, or compiling and running the startup probe. |
| `ready`, `forming` | Waiting for the rendezvous, or taking part in it. |
| `training`, `evaluating`, `saving` | Running steps, an evaluation or a checkpoint save. |
| `parked` | Waiting for the next generation, with its state in memory. |
| `finished`, `stopped`, `failed` | Done with all steps, stopped on request, or stopped by an error. |
| `ending`, `ended`, `dead` | Being terminated, terminated, or lost with its host. |

| [Drill fault](../guides/jobs.md#injecting-faults) | What `muster drill` does |
|---|---|
| `kill` | Crashes a rank with SIGKILL. |
| `stop` | Freezes a rank with SIGSTOP, to simulate a hang. |
| `drain` | Sends a rank SIGTERM, to simulate a preemption notice. The rank is evicted between steps. |
| `node` | Kills a node's raylet, to simulate a node failure. |
| `corrupt` | Makes a rank fail its next audit. |
| `partition` | Cuts a node off from the other nodes for 15 s (a network partition). |
| `controller` | Kills the controller. Training continues while another one takes over. |

| Node state | The node accepts no new ranks, because |
|---|---|
| `cordoned` | An operator closed it. Its ranks keep running. |
| `draining` | An operator drained it, or it received a preemption notice. Its ranks are evicted. |
| `quarantined` | Muster closed it for an hour as [faulty or slow](../guides/operations.md#maintaining-nodes). |

| Node health check | What is timed before a rank starts |
|---|---|
| `compute`, `memory` | A matmul, and a memory copy. |
| `disk` | A write to the node's local disk. |
| `storage` | A read from the shared storage. |
"""
ERROR_SECTIONS = {
    "failures.json": "Rank, node, device and service failures",
    "programs.json": "Program errors and warnings",
    "datasets.json": "Datasets and pipelines",
    "steps.json": "Steps that are not applied",
    "conformance.json": "The conformance check",
    "doctor.json": "The checks of `muster doctor`",
    "scripts.json": "Running and resuming scripts",
    "elastic.json": "Elastic scripts",
    "launch.json": "`muster launch`",
    "finetuning.json": "Fine-tuning: models, weights and text data",
    "pretraining.json": "Pretraining: mixtures, requests and branches",
    "tokens.json": "Token files and tokenization",
    "inference.json": "Text generation",
    "prompts.json": "Prompts and reward files",
    "rollouts.json": "Rollouts",
    "rewards.json": "Reward functions",
    "answers.json": "Expected answers and reward tests",
    "storage.json": "Storage, uploaded data and export",
    "responses.json": "Incomplete responses and copies of an object store",
    "requests.json": "Rejected API requests",
    "validation.json": "Invalid fields and spec warnings",
    "events.json": "Status and events",
    "fragments.json": "Details within other messages",
}
"""The heading of each catalog, in page order."""
NESTED = {
    "hccl_unchecked.where": "hccl_(within_node|across_nodes)",
    "refused_generator_pass.name": "named_at",
    "doctor_speed_failed.result": "doctor_speeds",
    "hccl_outdated.changes": "hccl_version_changed",
    "hccl_setup_failed.why": "hccl_(function_missing|call_failed|closed|wrong_bytes|setup_timeout)",
    "hccl_broken.why": "hccl_stalled",
    "hccl_device_unusable.why": "hccl_(abort_timeout|wrong_sum)",
    "transport_hccl.why": "transport_(set|checked)",
    "transport_host.why": "transport_(simulated|needs_whole_npus|mixed|other_sums|no_addresses) hccl_failed_before",
    "anomaly_skipped.why": "anomaly_(loss|gradient|buffer|input)(_spike)?",
    "anomaly_diverged.why": "control_(loss_rose|non_finite)",
    "anomaly_ends_job.remedy": "overflow_(static|minimum) rollback_too_long",
    "anomaly_skipped.samples": "anomaly_(samples|weights|everywhere|samples_unknown)",
    "anomaly_samples.samples": "sample_indices mixture_sample",
    "corruption_permanent.what": "audit_(gradients|state)",
    "conformance_skipped.why": "conformance_(off|node_off|verified|verified_pretraining|verified_rollouts)",
    "conformance_mismatch.difference": (
        "conformance_(difference|missing_parameter|data|columns|batch|omitted|leak|metric|sampler)"
    ),
    "conformance_sampler.other": "conformance_by_(plain|training)",
    "teacher_other_tokenizer.theirs": "teacher_no_token",
    "conformance_data.dataset": "conformance_(training|evaluation)_set",
    "conformance_data.difference": (
        "conformance_(size|row_columns|fixed_epochs|other_values|pairing|frequency|source_share|source_order)"
    ),
    "conformance_part_skipped.what": (
        "conformance_part_(evaluation|update|epochs|passes|block|sampler)"
        " conformance_script_(steps|some_steps|batches|effects)"
    ),
    "conformance_part_skipped.why": (
        "conformance_(limits|model_parallel|random|evaluation_overflow|update_too_large|no_update|partial_state)"
        " conformance_(other_trained|gradient_not_finite|pass_cost|needs_passes|other_calls|block_not_finite)"
        " conformance_block_(jump|unresolved) conformance_sampler_unseen"
        " conformance_script_(overflow|stopped|late|order|random)"
    ),
    "conformance_script_mismatch.difference": "conformance_script_difference",
    "conformance_script_difference.what": "conformance_script_(output|columns?)",
    "conformance_script_unexplained.why": "conformance_script_(draws|rounds|varies|dropped)",
    "conformance_script_dropped.why": "conformance_script_(raised|slow|program|network)",
    "conformance_script_other_start.what": "conformance_script_length",
    "conformance_running.layout": "conformance_script_workers",
    "conformance_mismatch.remedy": "conformance_remedy_.*",
    "conformance_difference.what": "conformance_(loss|tensor|in_block)",
    "conformance_tensor.what": (
        "conformance_(output|gradient|buffer|update|clipped|block_output|input_gradient|head_(output|gradient|input))"
        " conformance_script_change"
    ),
    "conformance_too_large.why": "conformance_(no_blocks|blocks_cost|side_channel|block_result)",
    "advice_takes.what": "advice_meant",
    "all_refused.why": "class_differs probe_differs",
    "closed.nodes": "closed_node",
    "closed_node.why": "cordoned draining quarantined worker_releasing",
    "crashed.how": "by_signal by_code",
    "cut.pairs": "pair",
    "does_not_join.why": "late did_not_form process_ended knows_no_layouts",
    "elastic_cell.why": "elastic_cell_(differs|fails|step|columns|other_gradients)",
    "elastic_cell_step.why": "elastic_cell_(inputs|weights|no_call|gradients|terms|samples|state)",
    "elastic_raised.where": "elastic_line",
    "export_weights_lost.why": "manifest_unreadable manifest_absent",
    "failed_again.count": "budget no_budget budget_unspent",
    "field_unknown.hint": "did_you_mean",
    "free.rooms": "less_elsewhere no_node no_other_node",
    "node_excluded.why": "straggler",
    "node_fault.why": "on_node",
    "memory_node.remedy": "memory_use_layout memory_no_layout",
    "memory_rank.remedy": "memory_use_layout memory_no_layout",
    "finetune_option.name": "recipe_says_key",
    "finetune_option.value": "recipe_says_unset",
    "finetune_option.expected": "recipe_says_.*",
    "handover_failed.why": "handover_timeout",
    "hangs.how": "hangs_stopped hangs_silent",
    "hangs_in.how": "hangs_idle hangs_busy",
    "heard_note_python.reason": "python_(state|statistics|differs|argument|random|alias|call|hooks|compiler|bprop)",
    "blocks_partly_compiled.reason": "python_(alias|argument|differs)",
    "heard_optimizer_layout.why": (
        "heard_optimizer_(coupled|whole_tensor|positional|untraceable) optimizer_reads_values"
    ),
    "heard_optimizer_untraceable.what": "heard_optimizer_(loop|nesting|dispatch|python)",
    "heard_resume_inexact.why": "heard_resume_(weights_only|rescaled|seeks)",
    "heard_resume_left_alone.why": "heard_resume_(requested|sink|own_loop)",
    "heard_resume_rerunning.why": "heard_resume_(reads_.*|other_.*|file_lost|no_snapshot)",
    "heard_resume_reruns.why": "heard_resume_too_many_calls",
    "heard_resume_reruns_call.why": (
        "heard_resume_(moved_directory|unrestorable|shared_with_dataset|random_operator|synchronized_dataset)"
        " heard_resume_(independent_ranks|inspection_failed)"
    ),
    "heard_skipped.why": "heard_size heard_unreadable missing_piece other_checksum",
    "heard_unsaved.why": "frozen_file_corrupt",
    "held.holders": "holds holds_pinned gives_back pause_frees more_hold",
    "host_gone.why": "node_gone rank_gone node_unresponsive processes_unkillable",
    "host_is.state": "not_there",
    "in_training.ranks": "one_rank ranks",
    "is_to_leave.why": "operator_asks node_drains node_told by_sigterm worker_released",
    "job_ending.what": "cannot_(prioritize|pause|resume|save|scale|change_layout|evict)",
    "mixture_plan.sources": "mixture_plan_(tokens|samples)",
    "no_cause.symptoms": "lost_its_peers",
    "node_full.why": "heard_full",
    "not_ready.states": "host_is host_dead",
    "planned.why": "without more less leaves lost_each_other other_layout larger_replica other_is_faster recut",
    "profile_no_data.why": "profile_(recording|empty|absent)",
    "ranks_not_multiple.near": "either_count",
    "refused_dataset.what": "dataset_(dict|loader|type)",
    "refused_hidden.what": "who_both who_update who_evaluation",
    "refused_interpreted.who": "who_network who_loss",
    "refused_no_tensor.who": "who_network who_loss",
    "refused_node.why": "computes_wrong storage_mismatch peer_unreachable",
    "refused_pipeline.why": "refused_(has|filter|buckets|padded|sync|after_batch|repeat)",
    "saved_and_waits.why": "parked_long only_rank_leaves only_holders no_successor places_go",
    "scale_needs_resume.why": "below_fixed_min above_fixed_max",
    "schedule_exhausted.why": "schedule_at_zero",
    "starting_progress.progress": "progress_.*",
    "text_field.expected": "text_expects_.*",
    "text_in_record.where": "text_line text_row",
    "text_skipped.places": "text_(lines|rows|more_skipped)",
    "tokenizing_on.ranks": "one_rank ranks",
    "tokens_negative.where": "tokens_(in_documents?|in_rows?|at_tokens?)",
    "train.source": "beginning from_checkpoint",
    "unsliced_layers.layers": "and_more",
    "warning_cluster_too_small.why": "capacity_short",
    "without.why": "lost",
}
"""Space-separated regexes of the codes that appear in each `code.argument`."""
CONTEXTS = {
    "*A part of a conformance verdict:* {}": (
        "conformance_(data_agrees|data_sampled|evaluation_agrees|updates_agree|part_skipped) conformance_sampler_agrees"
        " conformance_(stream_agrees|sources_agree|source_pipelines|overlap_unchecked|average)"
        " conformance_(head_agrees|sampled_updates_agree|script_connected)"
    ),
    "*An error that concerns a part of a mixture:* {}": "mixture_in_(phase|source)",
    "*A note at the start of a job with a mixture:* {}": "mixture_plan",
    "*A damaged checkpoint is skipped in favor of an earlier one:* {}": "heard_skipped",
    "*A line in the log of `muster tokenize`:* {}": (
        "tokenize_(planned|ignored|archives|redundant|duplicates|resumed|empty|skipped|done)"
    ),
    "*In the report of `muster doctor --device`:* {}": "acceptance_.* measured_.*",
    "*A drill skips a fault:* {}": "only_rank last_holder one_node drill_no_witness",
    "*A hang is detected:* {}": "hangs",
    "*A node is quarantined:* {}": "slow_node unreachable_node deadly_node",
    "*A node is released:* {}": "worker_(unneeded|underused|over_maximum)",
    "*A rank lost a peer:* rank {rank}: {}": (
        "heard_(unreached|unanswered|nobody) closed_connection not_connected left_forming left_reading"
        " peer_memory_unreadable"
    ),
    "*A job waits for capacity:* {}": "needs held",
    "*A job waits for capacity:* needs {ranks} ranks with {}": "per_rank",
    "*An amount of resources:* {}": "free_on_node resources_(cpu|npu|gpu|memory|custom|none)",
    "*A job waits for capacity:* needs {ranks} ranks with …; {}": (
        "free closed whole_cluster resource_absent rank_too_large kept_for held_by_workers held_by_maximum"
    ),
    "*An error if the limit is the node's memory, a note if it is `resources.memory`:* {}": "memory_graph",
    "*Only from older releases:* {}": "refused_few_shares refused_large refused_positions",
    "*Autoscaling:* {}": "grows",
    "*A failure's kind and cause:* {}": "failed",
    "*The job failed and has no retries left:* {}": "failed_last",
    "*A rank failed, followed by the retries used:* {}": "counted",
    "*A failure, followed by the rank's stack trace or last output:* {}": "evidence",
    "*An error that concerns one rank:* {}": "of_rank",
    "*A submitted job's name and size:* {}": "described described_script",
    "*The status of a job that has not been scheduled yet:* {}": "submitted",
    "*A pinned or parked job waits for capacity:* {}": "missing",
    "*After a failure or a stop timeout, the latest checkpoint may be older than this step:* {}": "paused",
    "*A planned regroup is abandoned:* {}": "too_few",
    "*Several messages, joined by semicolons:* {}": "all",
    "*A node's state, followed by its reason:* {}": "because",
    "*An error, followed by the Python exception that caused it:* {}": "caused",
    "*Why a generation started:* {}": "first_start resumed",
    "*`muster plan` lists only data parallelism:* {}": "heard_optimizer_on_gradients",
}
"""The same for codes whose context is an event kind, a column or surrounding code rather than a template."""


def errors_page() -> str:
    """Render one table per message catalog, with errors first."""
    page = ERRORS_HEAD
    for name in sorted(CATALOGS, key=list(ERROR_SECTIONS).index):
        codes = sorted(code for code in CATALOGS[name] if not code.startswith("name_"))
        rows = "".join(f'| <a id="{code}"></a>`{code}` | {render_in_context(code)} |\n' for code in codes)
        page += f"\n## {ERROR_SECTIONS[name]}\n\n| Code | Message |\n|---|---|\n{rows}"
    return page


def render_in_context(code: str) -> str:
    """Render a template, in bold within its enclosing messages if it has any."""
    text = _escape_template(MESSAGES[code][0])
    code = code.removesuffix(SCRIPT_SUFFIX)
    if _find_key(NESTED, code) or _find_key(CONTEXTS, code):
        text = re.sub(r"^(; )?(.*)", r"\1**\2**", text)
    elif code in CATALOGS["fragments.json"]:
        raise ValueError(f"the fragment {code} has no context; add it to NESTED in {__file__}")
    while slot := _find_key(NESTED, code):
        code, argument = slot.split(".")
        before, after = _escape_template(MESSAGES[code][0]).split(f"{{{argument}}}", 1)
        text = before + text + after
    return (_find_key(CONTEXTS, code) or "{}").replace("{}", text)


def _find_key(table: dict[str, str], code: str) -> str:
    return next((key for key, codes in table.items() if re.fullmatch(codes.replace(" ", "|"), code)), "")


def _escape_template(template: str) -> str:
    """Escape Markdown outside code spans, so that names such as __len__ survive."""
    text = " ".join(template.replace("!r}", "}").replace("{{", "{").replace("}}", "}").split())
    escapes = {"__": r"\_\_", "*": r"\*", "|": r"\|", "<": "&lt;"}
    return re.sub(r"`[^`]*`|__|[*|<]", lambda match: escapes.get(match[0], match[0]), text)
