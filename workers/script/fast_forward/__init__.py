"""Fast-forward: resumes an own training loop by running the script again with its computation skipped."""
