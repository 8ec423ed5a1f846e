"""A GRPO step of SmolLM2-135M with LoRA on all projections, and its peak memory, beside TRL's GRPOTrainer.

Each framework has one thread, and trains without recomputation on the prompts of `examples/grpo`. A step is one of two
ranks' share of Muster's default step: 16 completions of up to 64 tokens, which are generated together. Muster has that
step's default micro-batch size. TRL has micro-batches of 8, and keeps freed memory in its heap. The second step is
timed. The memory is the peak of all processes together, with shared pages once (see benchmarks/memory.py). For Muster,
these are the service with Ray, the fork server, the rank and the processes of the reward function.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks import recipe_jobs as jobs
from benchmarks.memory import watch_memory
from benchmarks.peers.torch_run import PEERS, call_torch, prepare_torch
from benchmarks.report import Json
from benchmarks.scoreboard.model import Request, Result
from benchmarks.service import running
from service.settings import ROOT
from workers.recipes.finetune import FOLDER

EXAMPLE = ROOT / "examples" / "grpo"
REWARD = f"{ROOT}/benchmarks/programs/length_reward/rewards.py:length"
COMPLETIONS = 16
MAX_TOKENS = 64
TRL_BATCHES = {"per_device_train_batch_size": COMPLETIONS // 2, "gradient_accumulation_steps": 2}
STEPS = 2
MAX_MISMATCH = 1e-5


def describe_params(model: Path) -> Json:
    """Return the recipe's params. The learning rate is so low that the completions keep their length."""
    params: Json = {"objective": "grpo", "model": str(model), "data": str(EXAMPLE / "prompts.jsonl"), "validation": 0}
    params |= {"reward": [REWARD], "max_completion_length": MAX_TOKENS, "rollout_batch_size": COMPLETIONS}
    return params | {"lora": jobs.LORA_RANK, "lora_targets": "all-linear", "learning_rate": 1e-5}


def train_on_service(spec: Json) -> jobs.Training:
    """Run a job on a new service."""
    with running(jobs.CORES) as service:
        job = service.submit(FOLDER, **spec)
        _, peak_bytes = watch_memory(partial(service.finish, job), service.home)
        metrics = {name: service.list_values(job, name) for name in ("tokens", "tokens_per_second", "sampler_mismatch")}
    return jobs.Training(jobs.list_step_seconds(metrics, STEPS), metrics, peak_bytes)


def measure(request: Request) -> Iterator[Result]:
    """Run each framework once. They sample different completions, so only Muster's own sampler is checked."""
    jobs.confine_to_cores()
    params = describe_params(jobs.fetch_model())
    call = "train_grpo", params, TRL_BATCHES | {"max_steps": STEPS, "seed": 0}
    prepare_torch()
    [found], peak_bytes = watch_memory(partial(call_torch, PEERS / "trl_trainers.py", call, heap="kept"))
    theirs = jobs.Training(found["seconds"], found["metrics"], peak_bytes)
    spec = jobs.preview_job(params, f"--steps={STEPS}", "--ranks=1")["spec"] | {"global_batch_size": COMPLETIONS}
    ours = train_on_service(spec)
    mismatches = ours.metrics["sampler_mismatch"]
    is_on_policy = len(mismatches) == STEPS and all(each < MAX_MISMATCH for each in mismatches)
    wrong = "" if is_on_policy else f"the sampler's log-probabilities differ from those of training by {mismatches}"
    before, after = theirs.metrics["num_tokens"][STEPS - 2 : STEPS]
    details = {"tokens": ours.metrics["tokens"][-1], "tokens of TRL": after - before}
    details["sampler mismatch"] = max(mismatches)
    yield Result("grpo", [ours.step_seconds], {"TRL": [theirs.step_seconds]}, wrong, details)
    yield Result("grpo-memory", [ours.peak_bytes / 1e9], {"TRL": [theirs.peak_bytes / 1e9]}, wrong)
