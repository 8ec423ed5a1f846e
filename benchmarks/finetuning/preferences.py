"""DPO on the shipped pairs, which prefer answers that start with "Sure!"."""

from benchmarks.finetuning.quickstart import HELD_OUT
from benchmarks.finetuning.workload import PROGRAM, TIMEOUT, Workload, call_reference
from benchmarks.report import Report
from benchmarks.service import Service, run_cli

OPTIONS = ("--objective", "dpo", "--lora", "8", "--lr", "4e-4")
"""The sample gives only 48 steps, so it needs more than the default learning rate."""
OPENING = "Sure!"
MIN_GAIN = 6
MIN_WORDS = 4


def compare_preferences(service: Service, workload: Workload, report: Report) -> None:
    """Compare the greedy answers to held-out prompts before and after DPO."""
    data = PROGRAM / "preferences.jsonl"
    folder = workload.scratch / "dpo"
    if seen := [prompt for prompt in HELD_OUT if prompt in data.read_text(encoding="utf-8")]:
        raise RuntimeError(f"{data.name} contains held-out prompts: {seen}")
    run_cli(service.home, "finetune", workload.source, str(data), *OPTIONS)
    service.client.wait(job := service.client.jobs()[0]["id"], TIMEOUT.total_seconds())
    service.finish(job)
    service.client.export_model(job, folder)
    results = call_reference(*(("generate_completions", model, HELD_OUT) for model in (folder, workload.model)))
    report.figures["dpo_answers"] = dict(zip(("after", "before"), results, strict=True))
    after, before = (sum(map(is_preferred, answers)) for answers in results)
    report.row("preferred answers after and before DPO", after, before, "")
    goal = f"DPO: at least {MIN_GAIN} more of {len(HELD_OUT)} held-out answers in the preferred style"
    report.goal(goal, after - before, after - before >= MIN_GAIN)


def is_preferred(answer: str) -> bool:
    """Return whether an answer has the opening and goes on. Too much DPO makes a model repeat the opening instead."""
    return answer.startswith(OPENING) and answer.count(OPENING) == 1 and len(answer.split()) >= MIN_WORDS
