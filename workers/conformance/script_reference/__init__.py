"""The reference for an elastic script: its own `Model.train` in plain MindSpore, without the job's adoption of it."""
