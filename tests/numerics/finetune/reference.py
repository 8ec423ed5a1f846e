"""The PyTorch process of test_families.py, which compares jobs with transformers and peft.

Each input line is a JSON list of a function's name and its arguments, and gets one line with the result.
Adam's update hides the scale of a gradient, so the gradients are recovered from the first moments of consecutive steps.
"""

import json
import sys
import traceback
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
import torch
from peft import PeftModel
from transformers import logging

from tests.numerics.finetune.draws import STEPS, Draw, make_draw
from tests.numerics.finetune.reference_fp8 import evaluate_fp8_exports, write_fp8_model
from tests.numerics.finetune.reference_model import (
    BIAS,
    ReferenceModel,
    Tensors,
    load_model,
    read_prediction_weights,
    view_tensor,
    write_model,
)

BETAS = float(np.float32(0.9)), float(np.float32(0.999))
EPSILON = 1e-8
FLOOR = 1e-3
"""An error is relative to at least this share of the global norm. A gradient that should be zero is rounding noise."""
PERTURBATION = 2.0**-17
"""A relative change of the weights that exceeds the rounding errors of float32."""
Errors = Iterator[tuple[str, float]]


def measure_error(found: torch.Tensor, expected: torch.Tensor, floor: float = 0.0) -> float:
    """Return the relative distance of two tensors."""
    return float((found.double() - expected.double()).norm() / (expected.double().norm() + floor + 1e-12))


def perturb(weights: Tensors, seed: int, size: float) -> Tensors:
    generator = torch.Generator().manual_seed(seed)
    return {name: x * (1 + size * torch.randn(x.shape, generator=generator)) for name, x in weights.items()}


def read_state(folder: Path, step: int) -> tuple[Tensors, Tensors, Tensors]:
    """Return the job's weights and Adam's two moments after a step."""
    kinds = "weight", "exp_avg", "exp_avg_sq"
    return tuple(
        {name: torch.tensor(x) for name, x in np.load(folder / f"{kind}-{step}.npz").items()} for kind in kinds
    )


def list_trained(params: dict, names: list[str]) -> set[str]:
    """Return the tensors that the options should train."""
    embedding = {name for name in names if name.endswith("embed_tokens.weight")}
    head = {"lm_head.weight"}.intersection(names) or embedding
    frozen = {name for name in names for index in range(params.get("frozen_layers", 0)) if f".layers.{index}." in name}
    if "lora" in params:
        return {name for name in names if ".lora_" in name} - frozen | (head if params["lora_head"] else set())
    return {name for name in names if not name.endswith(BIAS)} - frozen - (embedding | head if frozen else set())


class Comparison:
    """The steps of a job that has trained a draw in `folder`. Each is compared on the job's own weights."""

    def __init__(self, folder: Path, draw: Draw, tolerance: float) -> None:
        self._folder = folder
        self._draw = draw
        self._params = draw.params
        self._tolerance = tolerance
        self._reference = ReferenceModel(folder / "model", draw)
        weights, _, _ = read_state(folder, 1)
        self._trained = list_trained(draw.params, list(weights))
        self._initial = {name: self._read_initial(name, values) for name, values in weights.items()}

    def compare(self, metrics: dict[str, list[float]]) -> Errors:
        """Yield the relative error of everything that the job computed."""
        before = self._initial
        earlier = dict.fromkeys(self._trained, 0)
        for step in range(1, STEPS + 1):
            weights, means, squares = read_state(self._folder, step)
            assert means.keys() == self._trained, f"trained in only one of the two: {means.keys() ^ self._trained}"
            found = {name: torch.tensor(values[step - 1]) for name, values in metrics.items()}
            found |= {name: (x.double() - BETAS[0] * earlier[name]) / (1 - BETAS[0]) for name, x in means.items()}
            for name, error in self._compare_gradients(before, found):
                yield f"step {step}: {name if name in metrics else f'gradient of {name}'}", error
            before = self._balance_experts(before)
            for name, values in weights.items():
                moments = (means[name], squares[name]) if name in means else None
                yield f"step {step}: update of {name}", self._compare_update(before[name], values, moments, step)
            before = weights
            earlier = {name: values.double() for name, values in means.items()}
        yield from self._compare_exports(before)

    def _balance_experts(self, weights: Tensors) -> Tensors:
        """Return the weights with each router's bias updated as in Megatron-LM, from the choices of transformers."""
        if not (rate := self._params.get("bias_update_rate")):
            return weights
        self._reference.differentiate(weights, self._initial)
        frozen = tuple(f"model.layers.{index}." for index in range(self._params.get("frozen_layers", 0)))
        updated = dict(weights)
        for name, counter in self._reference.counts.items():
            counts = torch.tensor([counter[expert] for expert in range(len(weights[name]))]).double()
            if not name.startswith(frozen):
                updated[name] = weights[name] + (counts.mean() - counts).sign().float() * rate
        return updated

    def _read_initial(self, name: str, after_first_step: torch.Tensor) -> torch.Tensor:
        if ".lora_B." in name:
            return torch.zeros_like(after_first_step)
        if ".lora_A." in name:  # its first gradient is zero
            return after_first_step / self._find_decay(after_first_step)
        return view_tensor(self._reference.initial, name).clone()

    def _find_decay(self, weight: torch.Tensor) -> float:
        return 1 - self._params["learning_rate"] * self._params["weight_decay"] if weight.ndim > 1 else 1.0

    def _compute_expected(self, weights: Tensors, initial: Tensors) -> Tensors:
        """Return the loss, the gradient norm and the clipped gradients."""
        loss, gradients = self._reference.differentiate(weights, initial)
        norm = sum(gradients[name].double().square().sum() for name in self._trained).sqrt()
        factor = min(1.0, (self._params["clip_norm"] or norm) / norm)
        return {"loss": loss, "gradient_norm": norm} | {name: gradients[name] * factor for name in self._trained}

    def _compare_gradients(self, weights: Tensors, found: Tensors) -> Errors:
        """Yield each error, less what rounding can cause: it may, for example, select another expert in a near tie."""
        expected = self._compute_expected(weights, self._initial)
        floor = FLOOR * float(sum(expected[name].square().sum() for name in self._trained)) ** 0.5

        def measure_all(values: Tensors) -> dict[str, float]:
            return {
                name: measure_error(values[name], x, floor * (name in self._trained)) for name, x in expected.items()
            }

        errors = measure_all(found)
        if max(errors.values()) <= self._tolerance:
            yield from errors.items()
            return
        changes = [(seed, sign * PERTURBATION) for seed in (0, 1) for sign in (1, -1)]
        trials = [self._compute_expected(perturb(weights, *each), perturb(self._initial, *each)) for each in changes]
        spreads = [measure_all(trial) for trial in trials]
        yield from ((name, error - 2 * max(each[name] for each in spreads)) for name, error in errors.items())

    def _compare_update(self, before: torch.Tensor, after: torch.Tensor, moments: tuple | None, step: int) -> float:
        """Return the error of AdamW's update, given the job's moments. A frozen weight has none."""
        if moments is None:
            return float(not torch.equal(before, after))
        rate = self._params["learning_rate"]
        mean, square = (x.double() / (1 - beta**step) for x, beta in zip(moments, BETAS, strict=True))
        change = after.double() - before.double() * self._find_decay(before)
        return measure_error(change, -rate * mean / (square.sqrt() + EPSILON), rate)

    @torch.no_grad()
    def _compare_exports(self, weights: Tensors) -> Errors:
        model = self._reference.model
        self._reference.load_weights(model, weights)
        ids = torch.randint(model.config.get_text_config().vocab_size, (1, 24))
        expected = model(ids, use_cache=False).logits
        exported = read_prediction_weights(self._folder / "hf", self._draw)
        for name, initial in read_prediction_weights(self._folder / "model", self._draw).items():
            yield f"exported {name}", measure_error(exported[name], weights.get(name, initial))
        exports = {"hf": load_model(self._folder / "hf")}
        if "lora" in self._params:
            exports["peft"] = PeftModel.from_pretrained(load_model(self._folder / "model"), self._folder / "peft")
        for name, exported in exports.items():
            yield (
                f"logits of the {name} export",
                measure_error(exported(input_ids=ids, use_cache=False).logits, expected),
            )


def write_draw(folder: str, seed: int) -> None:
    write_model(Path(folder, "model"), make_draw(seed))


def compare_draw(folder: str, seed: int, metrics: dict[str, list[float]], tolerance: float) -> dict[str, float]:
    return dict(Comparison(Path(folder), make_draw(seed), tolerance).compare(metrics))


@torch.no_grad()
def compute_logits(folder: str, ids: list[int]) -> list[list[float]]:
    return load_model(Path(folder))(torch.tensor([ids]), use_cache=False).logits[0].tolist()


def main() -> None:
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    torch.set_num_threads(1)
    served = write_draw, compare_draw, compute_logits, write_fp8_model, evaluate_fp8_exports
    functions = {each.__name__: each for each in served}
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            with redirect_stdout(sys.stderr):
                reply = {"result": functions[name](*arguments)}
        except Exception:  # noqa: BLE001 - the test raises it, and the other draws continue
            reply = {"error": traceback.format_exc()}
        sys.stdout.write(f"{json.dumps(reply)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
