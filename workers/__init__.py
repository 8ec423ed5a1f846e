"""The data plane: hosts, rank processes, collectives and checkpoints."""
