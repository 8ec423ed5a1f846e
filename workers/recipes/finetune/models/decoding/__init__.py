"""Incremental decoding with the cells that train, for rollouts and for `muster generate`.

A form replaces a cell's `construct`. It takes a view of the cell (workers/inference/views.py), and then the cell's
arguments, with a `Cache` in place of the mask. The forms are part of the recipe, so that a job keeps its rounding.
`Backend.select_decoding` selects them for a device.
"""
