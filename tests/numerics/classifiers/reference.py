"""Computes the logits of an exported BERT with transformers, and of a ResNet with timm. Launched by torch_run."""

import importlib
import json
import sys
from pathlib import Path
from types import ModuleType
from unittest.mock import MagicMock

import numpy as np
import torch
from transformers import AutoModel, AutoModelForSequenceClassification

from benchmarks.peers.torch_process import serve_calls


def import_timm() -> ModuleType:
    """Import timm with a placeholder for torchvision, which its ResNet does not use. Load transformers' models first.

    PyPI's torchvision does not import beside a CPU build of PyTorch.
    """
    transforms = MagicMock(ToTensor=object)
    sys.modules["torchvision"] = MagicMock(transforms=transforms)
    for name in ("datasets", "models", "models.feature_extraction", "ops", "transforms", "transforms.functional"):
        sys.modules[f"torchvision.{name}"] = transforms
    sys.modules["torchvision.ops.misc"] = MagicMock(FrozenBatchNorm2d=type("FrozenBatchNorm2d", (), {}))
    return importlib.import_module("timm")


def read_inputs(folder: str) -> list[torch.Tensor]:
    """Return the samples that Muster evaluated."""
    return [torch.from_numpy(array) for array in np.load(f"{folder}/inputs.npz").values()]


def read_base(folder: str) -> tuple[str, str]:
    """Return the name and revision of an export's base model."""
    base = json.loads(Path(folder, "hf", "muster.json").read_bytes())["base"]
    return base["name"], base["revision"]


def find_changed(model: torch.nn.Module, base: torch.nn.Module) -> list[str]:
    """Return the base model's parameters that differ in the export. All of them were frozen."""
    return [name for name, value in base.named_parameters() if not value.equal(model.get_parameter(name))]


def run_bert(folder: str) -> dict[str, list]:
    """Return the logits, and the keys that are missing, unexpected or changed."""
    model, info = AutoModelForSequenceClassification.from_pretrained(f"{folder}/hf", output_loading_info=True)
    name, revision = read_base(folder)
    changed = find_changed(model.bert, AutoModel.from_pretrained(name, revision=revision))
    keys = [*info["missing_keys"], *info["unexpected_keys"], *changed]
    return {"logits": model(*read_inputs(folder)).logits.ravel().tolist(), "wrong_keys": keys}


def run_resnet(folder: str) -> dict[str, list]:
    """Return the logits and the changed keys. timm raises for a missing or unexpected key."""
    timm = import_timm()
    model = timm.create_model(f"local-dir:{folder}/hf", pretrained=True).eval()
    base = timm.create_model(f"hf-hub:{'@'.join(read_base(folder))}", pretrained=True, num_classes=0)
    return {"logits": model(*read_inputs(folder)).ravel().tolist(), "wrong_keys": find_changed(model, base)}


if __name__ == "__main__":
    serve_calls(run_bert, run_resnet)
