"""Learning, step time and memory with SmolLM2-135M-Instruct and the prompts of `examples/grpo`, compared with TRL."""

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.report import Report, median
from benchmarks.rollouts.gradients import convert_params, run_trl
from service.settings import ROOT
from tests.fork_servers import SERVERS
from workers.common.local_spec import read_spec
from workers.common.wire.reports import RankReport
from workers.local import run_local
from workers.memory.system import read_counters
from workers.recipes.finetune import FOLDER

Json = dict[str, Any]
EXAMPLE = ROOT / "examples" / "grpo"
SEEDS = (0, 1, 2)
MIN_GAIN_RATIO = 0.8
MAX_SHUFFLED_GAIN = 0.25
"""As a share of the mean gain with true rewards."""
REWARDS = Path(__file__).with_name("rewards.py")


@dataclass(frozen=True)
class Task:
    """The settings that both frameworks get. Batch sizes count completions."""

    steps: int
    global_batch: int
    micro_batch: int
    max_tokens: int
    evaluates: bool


LEARNING = Task(steps=8, global_batch=16, micro_batch=8, max_tokens=12, evaluates=True)
SPEED = Task(steps=3, global_batch=16, micro_batch=8, max_tokens=64, evaluates=False)


@dataclass(frozen=True)
class Run:
    """A run's held-out rewards before and after training, the seconds of its steps after the first, and its memory."""

    rewards: list[float]
    seconds: list[float]
    peak_bytes: int
    mismatch: float = 0.0

    @property
    def gain(self) -> float:
        """The rise of the held-out reward."""
        return self.rewards[-1] - self.rewards[0]


def describe_params(model: Path, task: Task) -> Json:
    """Return the recipe's options. The others have TRL's defaults."""
    params: Json = {"objective": "grpo", "model": str(model), "data": str(EXAMPLE / "prompts.jsonl")}
    params |= {"reward": [f"{REWARDS}:length"], "max_completion_length": task.max_tokens}
    params |= {"lora": 8, "lora_targets": "all-linear", "learning_rate": 1e-3, "rollout_batch_size": task.global_batch}
    return params | ({"validation_data": str(EXAMPLE / "validation.jsonl")} if task.evaluates else {"validation": 0})


def train_muster(params: Json, task: Task, seed: int, **changes: Any) -> Run:
    """Train on one rank with one thread."""
    batches = {"shards": task.global_batch // task.micro_batch, "shard_batch": task.micro_batch}
    fields = (
        read_spec(FOLDER) | batches | {"params": params, "steps": task.steps, "epochs": None, "seed": seed} | changes
    )
    peaks = [0]

    def read_peak(report: RankReport) -> None:
        if report.state == "training":
            peaks.append(sum(read_counters(Path(f"/proc/{pid}/status"))["VmHWM"] for pid in list_processes(report.pid)))

    with TemporaryDirectory(prefix="grpo-") as scratch:
        run = run_local(fields, FOLDER, 1, Path(scratch), read_peak, servers=SERVERS)
    names = "eval_reward", "tokens", "tokens_per_second", "sampler_mismatch"
    rewards, tokens, rates, mismatches = ([each.value for each in run.records if each.name == x] for x in names)
    seconds = [count / rate for count, rate in zip(tokens[1:], rates[1 - len(tokens) :], strict=True)]
    return Run(rewards, seconds, max(peaks), fmean(mismatches))


def list_processes(pid: int) -> list[int]:
    """Return a rank and its children, which run the rewards."""
    children = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    return [pid, *(int(child) for each in children for child in each)]


def train_trl(params: Json, task: Task, seed: int, **changes: Any) -> Run:
    """Train in one process with one thread."""
    request = convert_params(params) | ({"validation": params["validation_data"]} if task.evaluates else {})
    settings = {"max_steps": task.steps, "seed": seed, "learning_rate": params["learning_rate"]}
    settings |= {"per_device_train_batch_size": task.micro_batch, "eval_on_start": task.evaluates}
    settings |= {
        "gradient_accumulation_steps": task.global_batch // task.micro_batch,
        "per_device_eval_batch_size": task.global_batch,
    }
    request["settings"] |= settings | changes
    found = run_trl(request)
    rewards = [float(entry["eval_reward"]) for entry in found["history"] if "eval_reward" in entry]
    return Run(rewards, [end - begin for begin, end in pairwise(found["times"][1:])], found["peak_bytes"])


def train_shuffled(params: Json) -> Run:
    """Train with each rollout batch's rewards shuffled among its completions, and evaluate with the true ones."""
    with TemporaryDirectory(prefix="grpo-") as name:
        folder = Path(name)
        changes: Json = {"reward": [f"{REWARDS}:shuffled_length"]}
        for option, flag in (("data", "false"), ("validation_data", "true")):
            changes[option] = str(folder / f"{option}.jsonl")
            marked = Path(params[option]).read_text().replace('"answer"', f'"is_validation": {flag}, "answer"')
            Path(changes[option]).write_text(marked)
        return train_muster(params | changes, LEARNING, SEEDS[0])


def compare_learning(report: Report, model: Path) -> None:
    """Compare the gains of the held-out reward. TRL runs first, which shows that the task can be learned."""
    params = describe_params(model, LEARNING)
    pairs = []
    for seed in SEEDS:
        theirs = train_trl(params, LEARNING, seed)
        ours = train_muster(params, LEARNING, seed)
        pairs.append((ours, theirs))
        cells = (f"{run.rewards[0]:.3f} → {run.rewards[-1]:.3f}" for run in (ours, theirs))
        report.row(f"held-out reward in {LEARNING.steps} steps, seed {seed}", *cells, ours.gain / theirs.gain)
    gain, trl_gain = (fmean(run.gain for run in runs) for runs in zip(*pairs, strict=True))
    least = min(ours.gain for ours, _ in pairs)
    report.goal(f"the held-out reward rises on each of {len(SEEDS)} seeds", least, least > 0)
    is_comparable = trl_gain > 0 and gain >= MIN_GAIN_RATIO * trl_gain
    report.goal(f"the mean gain is at least {MIN_GAIN_RATIO} × TRL's", gain / trl_gain, is_comparable)
    shuffled = train_shuffled(params).gain
    report.goal(
        f"shuffled rewards gain less than {MAX_SHUFFLED_GAIN} × as much",
        shuffled / gain,
        shuffled < MAX_SHUFFLED_GAIN * gain,
    )
    mismatch = max(ours.mismatch for ours, _ in pairs)
    report.goal("SmolLM2's mean mismatch below 1e-5", f"{mismatch:.1e}", mismatch < 1e-5)


def compare_speed(report: Report, model: Path) -> None:
    """Compare the step time and the peak memory, without and with recomputation."""
    params = describe_params(model, SPEED) | {"learning_rate": 1e-5}  # so that the completions keep their length
    for label, recomputes in (("", False), (" with recomputation", True)):
        theirs = train_trl(params, SPEED, 0, gradient_checkpointing=recomputes)
        ours = train_muster(params, SPEED, 0, recompute="all" if recomputes else "none")
        time_ratio = median(ours.seconds) / median(theirs.seconds)
        memory_ratio = ours.peak_bytes / theirs.peak_bytes
        gigabytes = ours.peak_bytes / 1e9, theirs.peak_bytes / 1e9
        report.row(f"step{label}, s", median(ours.seconds), median(theirs.seconds), time_ratio)
        report.row(f"peak RSS{label}, GB", *gigabytes, memory_ratio)
        report.compare(f"GRPO step of SmolLM2{label}", "s", ours.seconds, {"TRL": theirs.seconds})
        report.compare(f"GRPO peak memory of SmolLM2{label}", "GB", gigabytes[0], {"TRL": gigabytes[1]})
        report.goal(f"a step{label} takes at most TRL's time", time_ratio, time_ratio <= 1)
        report.goal(f"a step{label} takes at most half of TRL's memory", memory_ratio, memory_ratio <= 0.5)
