"""Optuna's successive halving on recorded learning curves. Reads them as JSON, and prints the winner and the cost."""

import json
import sys

import optuna


def prune_curves(curves: list[list[float]], length: int) -> tuple[int, int]:
    """Run the trials in turn. Return the winner and the number of evaluations. A shorter curve has diverged."""

    def follow_curve(trial: optuna.Trial) -> float:
        for step, value in enumerate(curve := curves[trial.number], 1):
            trial.report(value, step)
            if step < length and trial.should_prune():
                raise optuna.TrialPruned
        return curve[-1] if len(curve) == length else float("inf")

    study = optuna.create_study(pruner=optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=3))
    study.optimize(follow_curve, len(curves))
    return study.best_trial.number, sum(len(trial.intermediate_values) for trial in study.trials)


if __name__ == "__main__":
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    json.dump(prune_curves(*json.load(sys.stdin)), sys.stdout)
