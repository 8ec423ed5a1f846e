"""A job's files on a node: its uploaded data, its mirrored working directory and its outputs."""
