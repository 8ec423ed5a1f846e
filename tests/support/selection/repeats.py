"""Mechanisms that several tests show. CI always runs some of those tests, and a seeded sample of the repeats.

A repeat shows the mechanism at another level, such as through a service, or together with another feature. Tests are
named by function or by file. tests/unit/support/test_repeats.py checks this table.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import pytest

from tests.support.selection.claims import list_selectors
from tests.support.selection.durations import get_file
from tests.support.selection.sampling import ROOT

SERVICE = pytest.mark.sample(2, group="repeats through a service")
INSTALLATIONS = pytest.mark.sample(1, group="repeats with their own installation")
"""Also marks the cases of tests/migrations that need a further service."""
LOCAL = pytest.mark.sample(3, group="repeats with local ranks")
RUNS_ALWAYS = pytest.StashKey[dict[str, bool]]()
"""Every collected test, including the deselected ones, and whether its function is part of every CI run."""
SAMPLED = pytest.StashKey[set[str]]()
"""The collected tests that belong to a sample."""


@dataclass(frozen=True)
class Mechanism:
    """The tests that show a mechanism in every CI run, its repeats, and the sample that they share with others."""

    always: list[str]
    repeats: list[str]
    sample: pytest.MarkDecorator
    packages: list[str]
    """The source folders or files that implement it. A change to one of them makes the repeats more likely."""


MECHANISMS = {
    "A rank is killed, and the job continues in place": Mechanism(
        always=[
            "e2e/test_demo.py",
            "numerics/training/test_regroup.py::test_random_failures_and_rescales_preserve_the_weights",
        ],
        repeats=[
            "e2e/faults/test_service.py::test_kills_during_the_all_reduce_and_the_computation_preserve_the_weights"
        ],
        sample=SERVICE,
        packages=["service/control/regroup/", "workers/collectives/", "workers/rank/"],
    ),
    "A rank leaves after a notice": Mechanism(
        always=[
            "nodes/test_node_faults.py::test_node_faults_preserve_the_weights",
            "e2e/programs/test_scripts.py::test_loop_with_step_hooks_is_checkpointed_on_preemption",
            "unit/workers/rank/test_notice.py",
        ],
        repeats=[
            "e2e/faults/test_service.py::test_ranks_leave_gracefully_on_request_and_on_sigterm",
            "nodes/test_node_faults.py::test_sole_replica_checkpoints_before_its_node_is_removed",
        ],
        sample=SERVICE,
        packages=["service/control/regroup/", "workers/host/"],
    ),
    "Sharded weights give the results of one rank": Mechanism(
        always=[
            "numerics/layouts/test_weight_sharding.py::test_layout_changes_and_a_kill_keep_all_results",
            "numerics/recipes/test_sharded_recipe.py::test_hccl_moves_bfloat16_and_keeps_all_results",
        ],
        repeats=[
            "numerics/layouts/test_weight_sharding.py::test_other_features_keep_all_results",
            "numerics/recipes/test_sharded_recipe.py::test_cpus_keep_all_results",
        ],
        sample=LOCAL,
        packages=["workers/compute/blocks/", "workers/compute/engine/"],
    ),
    "Weight sharding changes in a running job": Mechanism(
        always=[
            "numerics/layouts/test_weight_sharding.py::test_layout_changes_and_a_kill_keep_all_results",
            "e2e/recipes/test_branches.py::test_a_disturbed_branch_has_the_hash_of_its_schedule_run_from_step_0",
        ],
        repeats=[
            "e2e/layouts/test_resharding.py::test_weight_sharding_is_switched_on_resized_and_switched_off_between_failures"
        ],
        sample=SERVICE,
        packages=["service/control/regroup/", "workers/compute/blocks/"],
    ),
    "A verification names the faulty rank": Mechanism(
        always=[
            "e2e/faults/test_diagnosis.py::test_an_audit_undoes_a_faulty_rank_and_verify_finds_a_single_flip",
            "unit/api/rest/routes/test_fingerprint_archive.py",
        ],
        repeats=["e2e/faults/test_diagnosis.py::test_verify_names_the_rank_from_fingerprints_in_the_storage"],
        sample=SERVICE,
        packages=["service/diagnosis/", "service/housekeeping/"],
    ),
    "A replica trains degraded": Mechanism(
        always=[
            "numerics/layouts/test_handover.py::test_survivor_trains_as_a_degraded_replica",
            "unit/service/control/test_degraded_replica.py",
        ],
        repeats=["e2e/faults/test_degraded_replica.py"],
        sample=SERVICE,
        packages=["service/control/regroup/", "workers/rank/"],
    ),
    "New ranks take over in another layout": Mechanism(
        always=[
            "e2e/layouts/test_resharding.py::test_layouts_change_within_the_same_processes",
            "conformance/test_jobs.py::test_each_layout_is_checked_once",
            "numerics/layouts/test_handover.py::test_sole_holder_hands_its_partition_to_a_joining_rank",
        ],
        repeats=["e2e/layouts/test_layout_change.py::test_job_continues_in_a_new_layout"],
        sample=SERVICE,
        packages=["service/control/regroup/", "workers/rank/"],
    ),
    "The Ray head is lost": Mechanism(
        always=["e2e/faults/test_faults.py::test_api_responds_during_a_ray_outage_and_the_job_resumes"],
        repeats=["nodes/test_node_faults.py::test_head_loss_is_reported_and_the_job_resumes_from_a_checkpoint"],
        sample=SERVICE,
        packages=["service/cluster/", "service/install/"],
    ),
    "A script restarts after a fault": Mechanism(
        always=[
            "e2e/programs/test_scripts.py::test_model_train_resumes_from_the_latest_checkpoint",
            "resume/test_differential.py::test_resume_policy",
        ],
        repeats=["e2e/programs/test_scripts.py::test_custom_loop_resumes_itself_and_its_losses_are_parsed_from_logs"],
        sample=SERVICE,
        packages=["workers/script/", "workers/compute/script/"],
    ),
    "A job waits for disk space": Mechanism(
        always=[
            "nodes/test_full_disk.py::test_training_and_checkpoints_wait_while_jobs_are_cancelled_and_deleted",
            "control_plane/test_full_disk.py",
        ],
        repeats=[
            "nodes/test_full_disk.py::test_a_launch_waits_for_space",
            "nodes/test_full_disk.py::test_the_end_waits_for_a_read_only_disk_and_for_a_full_one",
            "nodes/test_full_disk.py::test_the_service_starts_on_a_full_disk",
        ],
        sample=SERVICE,
        packages=["service/housekeeping/", "workers/common/storage/"],
    ),
    "A sweep scores its trials, and a job keeps its best checkpoint": Mechanism(
        always=[
            "e2e/operations/test_sweeps.py::test_the_winner_has_the_weights_of_its_spec_run_alone",
            "numerics/training/test_early_stopping.py::test_keep_best_alone_evaluates_each_epoch_and_trains_to_the_end",
        ],
        repeats=[
            "e2e/operations/test_sweeps.py::test_each_score_belongs_to_the_checkpoint_that_its_trial_exports",
            "e2e/programs/test_early_stopping.py::test_the_best_checkpoint_outlives_retention_and_starts_a_longer_job",
        ],
        sample=SERVICE,
        packages=["service/admission/", "workers/rank/features/evaluating.py"],
    ),
    "A planning job profiles a program": Mechanism(
        always=[
            "e2e/layouts/test_memory_limits.py::test_ranks_use_the_planned_memory_and_refuse_a_layout_that_needs_more"
        ],
        repeats=["e2e/layouts/test_auto_layout.py::test_planning_job_profiles_without_training"],
        sample=SERVICE,
        packages=["service/planning/", "workers/rank/profiling/"],
    ),
    "Jobs run under isolation and TLS": Mechanism(
        always=[
            "isolation/test_training.py::test_a_paused_job_resumes_outlives_greedy_neighbours_and_keeps_its_hash",
            "isolation/test_training.py::test_a_package_is_built_as_the_team",
            "isolation/test_training.py::test_the_preview_of_a_fine_tune_runs_as_the_team",
            "isolation/test_training.py::test_the_plan_of_a_mixture_is_read_as_the_team",
            "isolation/test_training.py::test_ray_accepts_only_the_certificates_of_its_cluster",
        ],
        repeats=[
            "isolation/test_training.py::test_a_fine_tune_keeps_its_hash_and_replays",
            "isolation/test_training.py::test_rewards_run_as_the_team_and_a_replay_reuses_them",
            "isolation/test_training.py::test_an_environment_shares_mindspore_and_keeps_the_hash",
        ],
        sample=SERVICE,
        packages=["workers/isolation/", "workers/host/"],
    ),
    "The wheels work outside the checkout": Mechanism(
        always=[
            "deploy/test_package.py::test_the_wheel_keeps_the_sdk_contract",
            "deploy/test_light_client.py",
            "e2e/operations/test_network_isolation.py::test_full_lifecycle_makes_no_external_connection",
        ],
        repeats=[
            "deploy/test_package.py::test_a_job_of_an_installed_muster_in_a_path_with_a_space",
            "e2e/operations/test_light_client.py",
        ],
        sample=INSTALLATIONS,
        packages=["client/", "deploy/package/", "pyproject.toml"],
    ),
    "An own loop continues after a stop, and a job in the next allocation": Mechanism(
        always=[
            "resume/test_own_loops.py::test_a_loop_resumes_after_a_kill_and_a_pause",
            "nodes/test_allocations.py",
        ],
        repeats=["e2e/programs/test_own_loop_allocations.py"],
        sample=INSTALLATIONS,
        packages=["service/install/", "workers/script/fast_forward/", "workers/compute/script/fast_forward/"],
    ),
    "A job resumes from an object store": Mechanism(
        always=[
            "nodes/test_no_shared_folder.py",
            "unit/api/rest/test_object_storage.py::test_a_migration_resumes_and_switches_only_after_verification",
        ],
        repeats=["e2e/operations/test_storage_migration.py"],
        sample=INSTALLATIONS,
        packages=["workers/common/storage/"],
    ),
    "The weights do not depend on the layout": Mechanism(
        always=[
            "numerics/layouts/test_layouts.py::test_each_kind_of_parallelism_gives_the_weights_of_one_rank",
            "numerics/training/test_training_metrics.py::test_metrics_match_numpy_in_any_layout",
            "numerics/programs/test_blocks.py::test_weights_do_not_depend_on_the_layout",
            "e2e/layouts/test_resharding.py::test_layouts_change_within_the_same_processes",
            "numerics/recipes/test_kernel_recipe.py::test_joint_passes_and_separate_passes_on_another_target_give_the_recorded_hash",
        ],
        repeats=[
            "numerics/layouts/test_layouts.py::test_every_layout_gives_the_same_weights",
            "numerics/runtime/test_long_context.py::test_layouts_and_recomputation_give_one_hash_and_pass_the_conformance_check",
            "numerics/training/test_diagnosis.py::test_bad_steps_are_dropped_alike_in_any_layout",
            "numerics/programs/test_generated_programs.py::test_pipeline_stages_agree_on_a_fixed_scale_of_the_mean",
            "numerics/programs/test_optimizers.py::test_eager_training_matches_one_rank",
            "numerics/programs/test_optimizers.py::test_training_with_frozen_layers_or_groups",
            "numerics/programs/test_generated_programs.py::test_further_scalars_are_equal_in_every_layout",
            "numerics/training/test_loss_levels.py::test_destroyed_weights_stop_the_job_alike_in_any_layout",
            "numerics/recipes/test_pretrain.py::test_a_model_from_scratch_has_one_hash_in_every_layout",
            "numerics/recipes/test_kernel_recipe.py::test_layout_changes_and_a_lost_rank_keep_the_hash",
        ],
        sample=LOCAL,
        packages=["workers/compute/", "workers/numerics/", "workers/collectives/"],
    ),
    "DPO trains as in TRL": Mechanism(
        always=[
            "numerics/recipes/test_dpo.py::test_full_training_matches_trl_and_exports_only_the_policy",
            "numerics/recipes/test_adapters.py::test_the_reference_of_dpo_has_the_continued_adapter",
        ],
        repeats=["numerics/recipes/test_dpo.py::test_lora_matches_trl_without_a_second_copy_in_any_layout"],
        sample=LOCAL,
        packages=["workers/recipes/finetune/objectives/"],
    ),
    "Sliced layers train and are exported as whole ones": Mechanism(
        always=["numerics/training/test_export.py::test_export_reproduces_the_evaluation"],
        repeats=[
            "numerics/training/test_export.py::test_side_inputs_between_sliced_layers_get_whole_gradients",
            "numerics/training/test_export.py::test_on_gradients_acts_on_whole_gradients",
        ],
        sample=LOCAL,
        packages=["workers/compute/tensor_parallel/", "workers/weights/"],
    ),
    "A program trains as in plain MindSpore": Mechanism(
        always=[
            "numerics/programs/test_generated_programs.py::test_generated_programs_train_as_in_plain_mindspore",
            "numerics/programs/test_patterns.py::test_programs_train_as_in_plain_mindspore",
            "numerics/programs/test_blocks.py::test_pynative_idioms_are_trained_correctly",
        ],
        repeats=[
            "numerics/programs/test_models.py::test_plain_mindspore_agrees_over_twenty_steps",
            "numerics/programs/test_patterns.py::test_rarely_drawn_layers_train_in_blocks_mode",
            "numerics/layouts/test_pipelines.py::test_programs_match_plain_mindspore",
            "numerics/programs/test_blocks.py::test_gradients_and_buffers_match_plain_mindspore",
        ],
        sample=LOCAL,
        packages=["workers/compute/", "workers/data/"],
    ),
    "The conformance check passes a correct program": Mechanism(
        always=[
            "conformance/test_jobs.py::test_every_part_of_a_correct_program_agrees",
            "conformance/test_jobs.py::test_random_numbers_are_reproduced_in_a_pipeline_and_the_weights_do_not_change",
        ],
        repeats=[
            "conformance/test_jobs.py::test_a_dropout_after_a_tensor_parallel_sum_is_reproduced",
            "conformance/test_jobs.py::test_mixed_precision_and_compression_raise_no_alarm",
            "conformance/test_blocks.py::test_the_recipes_blocks_agree_on_npus",
            "conformance/test_blocks.py::test_a_users_blocks_agree_and_the_weights_do_not_change",
        ],
        sample=LOCAL,
        packages=["workers/conformance/"],
    ),
    "Ranks rescale and resume in the copying mode": Mechanism(
        always=[
            "numerics/layouts/test_handover.py::test_sole_holder_hands_its_partition_to_a_joining_rank",
            "numerics/devices/test_copying_mode.py::test_weights_match_one_rank_in_the_in_place_mode",
        ],
        repeats=["numerics/training/test_regroup.py::test_scale_up_and_down_happen_between_steps"],
        sample=LOCAL,
        packages=["workers/compute/device/", "workers/rank/"],
    ),
    "Ranks train while their checkpoints wait for the store": Mechanism(
        always=[
            "numerics/training/test_pending_saves.py::test_a_survivor_and_a_joiner_train_on_and_the_last_holder_leaves_after_its_uploads",
            "numerics/training/test_pending_saves.py::test_the_job_restarts_if_the_only_holder_dies_and_a_rollback_waits_for_its_restore_point",
            "e2e/faults/test_combined_features.py::test_sampled_draws",
        ],
        repeats=[
            "numerics/training/test_pending_saves.py::test_a_full_queue_and_a_layout_change_wait_for_the_store",
            "numerics/training/test_pending_saves.py::test_the_only_holder_hands_its_state_over_after_its_uploads",
            "numerics/training/test_pending_saves.py::test_answers_follow_after_the_outage_and_a_lost_rank",
            "numerics/training/test_pending_saves.py::test_a_trial_reports_its_rung_only_after_its_checkpoints_are_published",
        ],
        sample=LOCAL,
        packages=["workers/common/storage/", "workers/rank/"],
    ),
    "A rank dies during a change of the membership or the layout": Mechanism(
        always=[
            "numerics/training/test_regroup.py::test_rank_death_during_a_generation_switch",
            "e2e/layouts/test_resharding.py::test_layouts_change_within_the_same_processes",
        ],
        repeats=["numerics/layouts/test_handover.py::test_senders_continue_after_a_failed_handover"],
        sample=LOCAL,
        packages=["workers/collectives/", "workers/rank/"],
    ),
    "A job waits for the conformance verdict": Mechanism(
        always=["e2e/programs/test_conformance.py::test_a_job_succeeds_only_after_the_check_and_fails_on_a_mismatch"],
        repeats=["conformance/test_jobs.py::test_a_job_waits_for_the_verdict_and_a_new_leader_finishes_the_check"],
        sample=LOCAL,
        packages=["workers/conformance/"],
    ),
    "Frozen weights in 16 bits give the results of float32": Mechanism(
        always=["numerics/programs/test_half_storage.py::test_results_equal_those_of_float32_storage"],
        repeats=["numerics/programs/test_half_storage.py::test_the_recipe_has_the_hash_of_a_float32_model"],
        sample=LOCAL,
        packages=["workers/compute/blocks/", "workers/weights/"],
    ),
    "A script resumes at the step of its interruption": Mechanism(
        always=[
            "resume/test_differential.py::test_resume_policy",
            "resume/test_differential.py::test_another_job_starts_from_the_checkpoint",
        ],
        repeats=[
            "resume/test_differential.py::test_interruption_after_the_last_step_of_a_call",
            "resume/test_differential.py::test_repeated_kills_end_with_the_final_weights_of_the_last_network",
        ],
        sample=LOCAL,
        packages=["workers/compute/script/", "workers/snapshot/"],
    ),
    "Compiled code continues with restored parameters and its first constants": Mechanism(
        always=[
            "resume/test_differential.py::test_jit_functions_and_aliases_follow_restored_parameters_through_two_kills",
            "resume/test_differential.py::test_jit_functions_keep_the_constants_of_their_first_compilation",
        ],
        repeats=[
            "resume/test_hccl.py::test_a_jit_step_that_has_run_updates_the_restored_parameters",
            "resume/test_differential.py::test_graphs_keep_the_constants_of_their_first_compilation_through_two_kills",
        ],
        sample=LOCAL,
        packages=["workers/compute/script/", "workers/compute/internals/"],
    ),
    "An elastic script's hooks and custom backward passes get its own gradients": Mechanism(
        always=[
            "elastic/test_training.py::test_a_clipping_hook_sees_the_loss_scale_in_any_attribute",
            "elastic/test_training.py::test_a_backward_pass_that_clips_gets_the_scripts_own_gradients_at_any_batch_size",
        ],
        repeats=[
            "elastic/test_training.py::test_a_backward_pass_that_clips_gets_the_factor_that_the_cell_applies_to_its_loss",
            "elastic/test_training.py::test_a_backward_pass_that_depends_on_the_sign_gets_the_gradient_of_a_negated_loss",
        ],
        sample=LOCAL,
        packages=["workers/compute/elastic/"],
    ),
    "A job on NPUs keeps its hash through faults and layouts": Mechanism(
        always=[
            "e2e/faults/test_devices.py::test_device_faults_are_named_and_keep_the_hash",
            "e2e/faults/test_devices.py::test_the_first_command_trains_on_an_npu_in_bf16_and_passes_the_conformance_check",
            "numerics/layouts/test_sequence_parallel.py::test_one_hash_on_one_two_and_four_ranks_with_both_transports_and_a_kill",
            "numerics/devices/test_ascend_recipe.py::test_the_loss_and_the_gradients_match_the_cpu",
        ],
        repeats=[
            "e2e/faults/test_devices.py::test_the_only_rank_of_a_job_loses_its_device_and_resumes_after_the_repair",
            "e2e/faults/test_devices.py::test_digits_keeps_its_hash_in_graph_mode_after_a_kill_and_rescales",
            "e2e/faults/test_devices.py::test_fused_kernels_keep_the_hash_across_layouts_a_kill_and_rescales",
            "e2e/faults/test_devices.py::test_each_model_family_agrees_with_the_cpu_and_has_one_hash",
            "e2e/faults/test_devices.py::test_dpo_agrees_with_the_cpu_and_has_one_hash",
            "e2e/faults/test_devices.py::test_auto_layout_changes_within_the_same_processes",
        ],
        sample=SERVICE,
        packages=["workers/compute/device/", "workers/compute/operators/", "workers/compute/transport/"],
    ),
    "A job on a service is killed, rescaled, paused and exported": Mechanism(
        always=["e2e/test_tutorial.py", "e2e/test_demo.py", "nodes/test_allocations.py"],
        repeats=["e2e/programs/test_elastic_scripts.py::test_a_killed_and_rescaled_script_has_the_hash_of_one_rank"],
        sample=SERVICE,
        packages=["workers/compute/elastic/", "workers/rank/script_callbacks.py"],
    ),
    "A job outlives the deleted job that it started from": Mechanism(
        always=[
            "e2e/recipes/test_branches.py::test_a_disturbed_branch_has_the_hash_of_its_schedule_run_from_step_0",
            "unit/api/rest/routes/test_deletion.py::test_descendants_outlive_their_source",
            "unit/api/rest/routes/test_deletion.py::test_deletion_removes_all_rows_and_files_of_one_job",
        ],
        repeats=["e2e/operations/test_deletion.py::test_a_paused_job_outlives_its_deleted_source"],
        sample=SERVICE,
        packages=["service/housekeeping/", "workers/common/storage/"],
    ),
    "A burst of output is logged completely": Mechanism(
        always=[
            "unit/workers/host/test_output.py::test_a_burst_of_10_mb_is_logged_whole",
            "control_plane/test_log_collection.py::test_a_host_is_terminated_only_after_its_log_is_stored",
            "e2e/programs/test_scripts.py::test_run_command_shows_only_the_script_traceback",
        ],
        repeats=["e2e/programs/test_scripts.py::test_a_burst_of_10_mb_before_a_crash_reaches_the_log_whole"],
        sample=SERVICE,
        packages=["workers/host/", "service/store/telemetry/"],
    ),
    "The moving average of the weights equals that of a plain loop": Mechanism(
        always=[
            "numerics/training/test_averaging.py::test_the_export_and_the_evaluations_are_those_of_a_plain_loop",
            "numerics/training/test_averaging.py::test_a_checkpoint_in_progress_and_a_lost_peer_see_only_the_trained_weights",
        ],
        repeats=["numerics/training/test_averaging.py::test_compiled_programs_match_the_plain_loop"],
        sample=LOCAL,
        packages=["workers/compute/optimizers/", "workers/rank/generation.py"],
    ),
    "A job draws the rows of a dataset's sampler wherever a rank starts": Mechanism(
        always=[
            "numerics/data/test_dataset_pipelines.py::test_a_split_image_folder_is_balanced_by_weights_in_every_epoch",
            "numerics/data/test_dataset_pipelines.py::test_a_sampler_with_state_has_the_epochs_of_mindspore_wherever_a_rank_starts",
            "numerics/data/test_dataset_pipelines.py::test_an_evaluation_drops_only_the_remainder_of_its_own_batches",
            "numerics/data/test_mixtures.py::test_a_branch_of_a_disturbed_job_has_the_weights_of_a_plain_dataset",
            "numerics/training/test_host_metrics.py::test_several_outputs_and_a_filled_last_batch",
        ],
        repeats=[
            "numerics/data/test_dataset_pipelines.py::test_a_balanced_job_resumes_on_more_ranks_within_an_epoch_and_evaluates_every_image"
        ],
        sample=LOCAL,
        packages=["workers/data/"],
    ),
    "An elastic script has one hash on any number of ranks": Mechanism(
        always=[
            "elastic/test_npus.py::test_a_script_with_sink_mode_and_dropout_survives_a_kill_and_repeats_no_step",
            "elastic/test_generated.py::test_sampled_draws",
            "conformance/test_scripts.py::test_callbacks_reach_nothing_from_the_reference_and_the_output_names_what_was_left_out",
        ],
        repeats=["elastic/test_training.py::test_shuffling_and_dropout_give_one_hash_on_any_number_of_ranks"],
        sample=LOCAL,
        packages=["workers/compute/elastic/", "workers/data/"],
    ),
    "A spare process tries the first checkpoint of an own loop": Mechanism(
        always=[
            "resume/test_own_loop_storage.py::test_the_spare_processes_of_two_ranks_form_their_own_group",
            "resume/test_own_loop_storage.py::test_a_spare_process_announces_a_rerun_before_any_failure",
        ],
        repeats=["resume/test_own_loop_storage.py::test_a_spare_process_confirms_the_first_checkpoint"],
        sample=LOCAL,
        packages=["workers/script/", "workers/compute/script/fast_forward/"],
    ),
    "Checkpoints of the releases before the latest are read": Mechanism(
        always=[
            "migrations/test_stored_data.py",
            "numerics/training/test_export.py::test_legacy_checkpoint_exports",
        ],
        repeats=[
            "numerics/training/test_legacy_numerics.py",
            "numerics/training/test_export.py::test_legacy_checkpoint_restores_and_the_next_one_records_the_slice_axes",
            "numerics/programs/test_optimizers.py::test_state_of_the_previous_release_is_restored",
            "resume/test_differential.py::test_checkpoint_of_6bc8056_resumes",
        ],
        sample=LOCAL,
        packages=["workers/common/storage/", "workers/common/wire/"],
    ),
}
REPEATS = {f"tests/{test}": mechanism for mechanism in MECHANISMS.values() for test in mechanism.repeats}
NEVER_SAMPLED = [
    "e2e/test_tutorial.py",
    "deploy/test_compose_services.py",
    "numerics/layouts/test_layouts.py::test_each_kind_of_parallelism_gives_the_weights_of_one_rank",
    "numerics/recipes/test_sharded_recipe.py::test_expert_parallelism_keeps_all_results",
]
"""Tests of which every CI run has every case, whatever else shows their mechanisms."""


def find_mechanism(test: str) -> Mechanism | None:
    """Return the mechanism that a test repeats, or None for any other test."""
    return next((REPEATS[name] for name in list_selectors(test) if name in REPEATS), None)


def list_problems(mechanisms: Mapping[str, Mechanism], runs_always: Mapping[str, bool]) -> list[str]:
    """Return the names that select no test, and those that every CI run should include but does not.

    `runs_always` lists every test of its files. Other files must only exist.
    """
    existing = {name for test in runs_always for name in list_selectors(test)}
    certain = {name for test, is_certain in runs_always.items() if is_certain for name in list_selectors(test)}
    problems = []
    for title, mechanism in mechanisms.items():
        moved = (package for package in mechanism.packages if not (ROOT / package).exists())
        problems += [f"{package} does not exist; name the source of {title!r}" for package in moved]
        for test in (*mechanism.always, *mechanism.repeats):
            file = f"tests/{get_file(test)}"
            if file not in existing and (ROOT / file).exists():
                continue
            if f"tests/{test}" not in existing:
                problems.append(f"{test} does not exist; rename or delete it")
            elif test in mechanism.always and f"tests/{test}" not in certain:
                problems.append(f"{test} is not part of every CI run; name another test for {title!r}")
    return problems
