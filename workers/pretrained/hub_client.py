"""The download process's path in 0.2.0, whose ranks start it from these files after an in-place upgrade."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).parents[1] / "weights/pretrained/hub_client.py"), run_name="__main__")
