"""The training loop with real ranks: regroups, checkpoints, evaluation and anomalies."""
