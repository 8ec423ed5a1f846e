"""The cluster's capacity and its use: nodes, teams, allocations and usage."""
