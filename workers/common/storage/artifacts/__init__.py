"""Stored objects other than checkpoints, such as uploads, workspaces, traces and completions."""
