"""A copy-on-write view of all files for a process and its children. See docs/decisions/scripts.md."""
