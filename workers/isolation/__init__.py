"""Isolation of teams on a node: accounts, Landlock and resource limits. See docs/decisions/clusters.md."""
