"""Usage: run_mindformer.py --config FILE [--mode 1]. The file is JSON, which is also YAML."""

import json
import sys
from pathlib import Path

from mindformers.config import Config
from mindformers.core.context import build_context

config = json.loads(Path(sys.argv[2]).read_text(), object_hook=Config)
if sys.argv[3:] == ["--mode", "1"]:
    from mindformers.pynative.trainer import Trainer

    Trainer(config).train()
else:
    from mindformers.wrapper import train

    build_context(config)
    train(config)
