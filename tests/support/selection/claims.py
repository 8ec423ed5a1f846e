"""The real runs that CI makes for each feature that the docs claim. tests/unit/support/test_claims.py checks them."""

README_CLAIMS = {
    "Lose a rank or a node, and keep training.": [
        "e2e/test_demo.py",
        "nodes/test_node_faults.py::test_node_faults_preserve_the_weights",
    ],
    "Use the capacity that is free.": [
        "e2e/test_demo.py",
        "e2e/layouts/test_scaling.py::test_job_grows_shrinks_and_is_suspended_without_changing_its_weights",
        "e2e/layouts/test_resharding.py::test_layouts_change_within_the_same_processes",
    ],
    "Get the same weights every time": [
        "e2e/test_demo.py",
        "numerics/recipes/test_kernel_recipe.py::test_joint_passes_and_separate_passes_on_another_target_give_the_recorded_hash",
        "numerics/recipes/test_choices.py::test_no_choice_changes_a_gradient_or_a_moment",
    ],
    "Fine-tune Llama, Qwen2 to Qwen3.5, Mistral, Gemma 3, DeepSeek-V3, Kimi-K2, GLM-4 or TeleChat3 in one command.": [
        "e2e/recipes/test_finetune.py::test_two_commands_give_a_fine_tuned_model",
        "e2e/recipes/test_flaky_rewards.py",
    ],
    "Train models that exceed one rank's memory": [
        "e2e/layouts/test_memory_limits.py::test_ranks_use_the_planned_memory_and_refuse_a_layout_that_needs_more",
    ],
    "Keep your `msrun` scripts.": [
        "e2e/test_tutorial.py",
        "e2e/programs/test_scripts.py::test_model_train_resumes_from_the_latest_checkpoint",
        "resume/test_own_checkpoints.py::test_reruns_keep_checkpoints_until_they_have_passed_them",
    ],
}
MANUAL_CLAIMS = {
    "Know that your code trains as written.": [
        "e2e/programs/test_conformance.py::test_a_job_succeeds_only_after_the_check_and_fails_on_a_mismatch",
    ],
    "Find the bad sample or the faulty device.": [
        "e2e/faults/test_diagnosis.py::test_a_rolled_back_step_replays_as_a_job_and_a_drill_fails_an_audit",
    ],
    "Pretrain on a mixture of token files": [
        "e2e/recipes/test_branches.py::test_a_disturbed_branch_has_the_hash_of_its_schedule_run_from_step_0",
    ],
    "Search hyperparameters reproducibly.": [
        "e2e/operations/test_sweeps.py::test_the_winner_has_the_weights_of_its_spec_run_alone",
    ],
    "Share a cluster without losing work.": [
        "e2e/layouts/test_scaling.py::test_job_grows_shrinks_and_is_suspended_without_changing_its_weights",
    ],
    "Add nodes without a shared file system": [
        "nodes/test_no_shared_folder.py::test_a_job_loses_every_node_and_resumes_on_new_ones",
    ],
    "Follow jobs in your own tools:": [
        "e2e/faults/test_service.py::test_cli_output_is_scriptable",
        "e2e/web/test_page.py",
        "e2e/operations/test_job_operations.py::test_metrics_reach_tensorboard_and_mlflow_after_an_outage",
        "e2e/operations/test_job_operations.py::test_prometheus_scrapes_the_metrics",
    ],
}
CLAIMS = {"README.md": README_CLAIMS, "docs/index.md": MANUAL_CLAIMS}
"""Test functions or files, by the page and the bold text of a bullet under its heading "Features"."""
CLAIM_TESTS = {f"tests/{test}" for claims in CLAIMS.values() for tests in claims.values() for test in tests}


def list_selectors(test: str) -> set[str]:
    """Return the names by which the table can select a case: its function and its file."""
    return {test.partition("[")[0], test.partition("::")[0]}
