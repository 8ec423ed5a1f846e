"""The controller process: a reconcile loop that observes, decides, commits and applies effects."""
