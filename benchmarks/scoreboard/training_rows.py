"""The scoreboard's rows for training on CPUs and on the NPU emulator."""

from benchmarks.scoreboard.model import Ratio, Row

TRAINING_ROWS = (
    Row(
        name="finetune",
        title="README fine-tune, command to export",
        unit="s",
        measurement="finetune",
        goal=Ratio(0.8),
        limit=Ratio(1.1),
    ),
    Row(
        name="finetune-memory",
        title="README fine-tune, peak memory",
        unit="GB",
        measurement="finetune",
        goal=Ratio(1),
        limit=Ratio(1.3),
    ),
    Row(
        name="lora-step",
        title="SmolLM2 LoRA step, distinct prefixes",
        unit="s",
        measurement="steps",
        goal=Ratio(1),
        limit=Ratio(1.25),
    ),
    Row(
        name="full-step",
        title="SmolLM2 full step, 2,048 tokens",
        unit="s",
        measurement="steps",
        goal=Ratio(1),
        limit=Ratio(1.35),
    ),
    Row(
        name="lora-step-bf16",
        title="SmolLM2 LoRA step in bf16",
        unit="s",
        measurement="steps",
        goal=Ratio(0.8),
        limit=Ratio(1.1),
    ),
    Row(
        name="full-step-bf16",
        title="SmolLM2 full step in bf16",
        unit="s",
        measurement="steps",
        goal=Ratio(0.9),
        limit=Ratio(1.15),
    ),
    Row(
        name="startup",
        title="SmolLM2, submit to first step",
        unit="s",
        measurement="startup",
        goal=Ratio(1.3),
        limit=Ratio(2),
    ),
    Row(
        name="experts-lora",
        title="64 experts, LoRA step",
        unit="s",
        measurement="families",
        goal=Ratio(1.1),
        limit=Ratio(1.35),
    ),
    Row(
        name="experts-full",
        title="64 experts, full step",
        unit="s",
        measurement="families",
        goal=Ratio(1.2),
        limit=Ratio(1.35),
    ),
    Row(
        name="qwen3.5", title="Qwen3.5, LoRA step", unit="s", measurement="families", goal=Ratio(1.1), limit=Ratio(1.35)
    ),
    Row(
        name="long-context",
        title="LoRA step, 4,096 tokens",
        unit="s",
        measurement="long_context",
        goal=Ratio(0.9),
        limit=Ratio(1.25),
    ),
    Row(name="grpo", title="GRPO step", unit="s", measurement="grpo", goal=Ratio(0.6), limit=Ratio(0.9)),
    Row(
        name="grpo-memory", title="GRPO, peak memory", unit="GB", measurement="grpo", goal=Ratio(0.5), limit=Ratio(0.6)
    ),
    Row(
        name="gpt",
        title="Custom GPT, CPU time of a step",
        unit="s",
        measurement="own_model",
        goal=Ratio(1.2),
        limit=Ratio(3),
    ),
    Row(
        name="resnet",
        title="ResNet-18, step on one core",
        unit="s",
        measurement="resnet",
        goal=Ratio(1),
        limit=Ratio(1.25),
        tolerance=0.05,
    ),
    Row(
        name="npu-host",
        title="Emulated NPU, layer host time",
        unit="ms",
        measurement="npu",
        goal=Ratio(0.89),  # 0.8 times the time of 0.5.0, of which 0.6.0 takes 0.9
        limit=Ratio(1.3),
    ),
    Row(
        name="npu-mfu",
        title="Qwen3-8B, estimated NPU MFU",
        unit="%",
        measurement="npu",
        goal=25.0,
        limit=Ratio(0.75),
        is_higher_better=True,
    ),
)
