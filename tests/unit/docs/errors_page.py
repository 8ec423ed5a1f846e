"""MkDocs hook that appends the error catalog to its page, with each message fragment within a complete message."""

import re
from typing import Any

from workers.common.messages.reason import CATALOGS, MESSAGES, SCRIPT_SUFFIX

CATALOG_HEAD = """
## Reading the catalog

The following tables are generated from the message catalogs. A code that is part of a longer message is shown in
**bold** within a typical one. See the [glossary](glossary.md) for host, generation, replica and other terms.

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
"""
ERROR_SECTIONS = {
    "failures.json": "Rank, node, device and service failures",
    "programs.json": "Program errors and warnings",
    "datasets.json": "Datasets and pipelines",
    "steps.json": "Steps that are not applied",
    "conformance.json": "The conformance check",
    "doctor.json": "The checks of `muster doctor`",
    "scripts.json": "Running and resuming scripts",
    "fast_forward.json": "Fast-forward of custom training loops",
    "elastic.json": "Elastic scripts",
    "launch.json": "`muster launch`",
    "mindformers.json": "MindFormers",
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
    "elastic_cell_step.why": "elastic_cell_(inputs|weights|no_call|gradients|terms|samples|state|mode)",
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
    "heard_resume_rerunning.why": "heard_resume_(reads_.*|other_(request|inputs|output)|file_lost|no_snapshot|refuted)",
    "heard_resume_reruns.why": "heard_resume_too_many_calls",
    "heard_resume_reruns_call.why": (
        "heard_resume_(moved_directory|unrestorable|shared_with_dataset|random_operator|synchronized_dataset)"
        " heard_resume_(independent_ranks|inspection_failed)"
    ),
    "heard_resume_unproved.why": (
        "heard_resume_(other_platform|other_batches|other_loop_inputs|unseeded|no_witness|not_reproducible|forced)"
        " heard_resume_(device_)?rounding"
    ),
    "heard_skipped.why": "heard_size header_too_large heard_unreadable missing_piece other_checksum",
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


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Return the text that MkDocs renders for a page."""
    return markdown + render_catalog() if page.file.src_uri == "reference/errors.md" else markdown


def render_catalog() -> str:
    """Render one table per message catalog, with errors first."""
    page = CATALOG_HEAD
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
