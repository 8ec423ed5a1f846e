"""The program behind `muster finetune` and `muster pretrain`.

The API, the planner and the light client import all modules but program.py and training.py. These must load only the
standard library on import, and run on Python 3.10.

recipe.json tells Muster the version and the options of a stored copy. It needs no update in your own copy: Muster
detects edited options, and then reads them from the source files.
"""

from pathlib import Path

FOLDER = Path(__file__).parent
