"""Programs that Muster submits itself. Each job bundles its recipe, so an upgrade does not change a job's model code.

A recipe therefore imports its own modules relatively, and reaches Muster only through `ctx`.
"""
