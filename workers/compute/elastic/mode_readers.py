"""The cells whose results depend on the training mode."""

from mindspore import nn

from workers.compute.elastic.readings import list_names_in_class
from workers.compute.rng.dropout import HashDropout


def reads_mode(cell: nn.Cell, *, is_named: bool = False) -> bool:
    """Return whether a cell's mode can change a result. `is_named`: whether other code reads the mode of any cell."""
    if isinstance(cell, nn.Dropout | HashDropout) and cell.p == 0:
        return False
    if getattr(cell, "use_batch_statistics", None) is not None and type(cell).__module__.startswith("mindspore."):
        return False
    return is_named or "training" in list_names_in_class(type(cell), nn.Cell)
