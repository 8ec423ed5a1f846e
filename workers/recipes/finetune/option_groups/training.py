"""The options of the objective, the optimizer and its schedule, and their defaults."""

from dataclasses import dataclass
from typing import Annotated

from ..options import FINETUNE, PRETRAIN, Option
from .checks import FRACTION, POSITIVE, STEPS_OR_FRACTION

BIAS_UPDATE_RATE = 1e-3
MTP_LOSS_WEIGHT = 0.1
"""These two are the defaults of Megatron-LM."""
LEARNING_RATE = 2e-5
LORA_LEARNING_RATE = 1e-3
LARGE_STEP_RATE_FACTOR = 2
"""Of the default rate, if `pack_length` enlarges the steps. See docs/decisions/language-models.md."""
SCRATCH_LEARNING_RATE = 3e-4
GRPO_LEARNING_RATE = 1e-6
GRPO_LORA_LEARNING_RATE = 1e-5
DISTILL_LEARNING_RATE = 1e-5
DISTILL_LORA_LEARNING_RATE = 3e-4
WSD_COOLDOWN = 0.2
"""A longer cooldown no longer lowers the loss (arXiv:2405.18392)."""
KERNEL_VERSION = 1
"""The version of Muster's CPU kernels that new jobs store. A version fixes the order of all operations."""
MAX_SHORT_LENGTH = 768


@dataclass(frozen=True)
class TrainingOptions:
    """The defaults are those of supervised fine-tuning of all weights. parsing.py applies the others."""

    objective: Annotated[
        str,
        Option(
            "Training",
            ("Objective", "训练目标"),
            ("training objective: {objectives}", "可选值：{objectives}"),
            is_fixed=True,
            commands=[FINETUNE],
            is_basic=True,
        ),
    ] = "sft"
    dpo_beta: Annotated[
        float,
        Option(
            "Training",
            ("DPO beta", "DPO beta"),
            (
                "with DPO, a higher value keeps the model closer to the initial one",
                "用于 DPO，值越大，模型越接近初始模型",
            ),
            check=POSITIVE,
            aliases=["--beta"],
            commands=[FINETUNE],
        ),
    ] = 0.1
    learning_rate: Annotated[
        float,
        Option(
            "Training",
            ("Learning rate", "学习率"),
            (
                f"peak learning rate; {LEARNING_RATE} by default, or {LORA_LEARNING_RATE} with LoRA; "
                "twice that if the default packs on NPUs enlarge the steps; "
                f"a tenth with DPO; {GRPO_LEARNING_RATE} and {GRPO_LORA_LEARNING_RATE} with GRPO; "
                f"{DISTILL_LEARNING_RATE} and {DISTILL_LORA_LEARNING_RATE} with distillation",
                f"峰值。默认为 {LEARNING_RATE}，LoRA 默认为 {LORA_LEARNING_RATE}；DPO 默认为其十分之一；"
                "NPU 上的默认打包使每步数据量增大时加倍；"
                f"GRPO 分别为 {GRPO_LEARNING_RATE} 和 {GRPO_LORA_LEARNING_RATE}；"
                f"蒸馏分别为 {DISTILL_LEARNING_RATE} 和 {DISTILL_LORA_LEARNING_RATE}",
            ),
            check=POSITIVE,
            aliases=["--lr"],
            is_basic=True,
            shows_default=False,
            in_pretraining={
                "help": (
                    f"peak learning rate; by default {SCRATCH_LEARNING_RATE} from scratch, "
                    f"{LEARNING_RATE} for a pretrained model, or {LORA_LEARNING_RATE} with LoRA",
                    f"峰值。从零训练默认为 {SCRATCH_LEARNING_RATE}，继续预训练默认为 {LEARNING_RATE}，"
                    f"LoRA 默认为 {LORA_LEARNING_RATE}",
                )
            },
        ),
    ] = LEARNING_RATE
    warmup: Annotated[
        float,
        Option(
            "Training",
            ("Warmup", "预热"),
            ("warmup steps, or their fraction", "预热步数，或其占总步数的比例"),
            check=STEPS_OR_FRACTION,
            in_pretraining={"default": 0.01},
        ),
    ] = 0.1
    schedule: Annotated[
        str,
        Option(
            "Training",
            ("Schedule", "衰减方式"),
            (
                "learning rate decay: cosine, linear, constant or wsd (warmup-stable-decay)",
                "学习率的衰减方式：cosine、linear、constant 或 wsd（预热、稳定、衰减）",
            ),
            choices=("cosine", "linear", "constant", "wsd"),
            in_pretraining={"default": "wsd"},
        ),
    ] = "cosine"
    cooldown: Annotated[
        float,
        Option(
            "Training",
            ("Cooldown", "冷却"),
            (
                f"last steps, or their fraction, in which the learning rate falls to its minimum; {WSD_COOLDOWN} "
                "by default with wsd",
                f"最后将学习率降至最小值的步数，或其占总步数的比例；wsd 默认为 {WSD_COOLDOWN}",
            ),
            check=STEPS_OR_FRACTION,
            shows_default=False,
        ),
    ] = 0.0
    min_learning_rate: Annotated[
        float,
        Option(
            "Training",
            ("Minimum learning rate", "最小学习率"),
            ("learning rate at the end of the decay", "衰减结束时的学习率"),
            aliases=["--min-lr"],
            commands=[PRETRAIN],
        ),
    ] = 0.0
    decay_steps: Annotated[
        int | None,
        Option(
            "Training",
            ("Decay steps", "衰减步数"),
            (
                "step at which a cosine or linear decay reaches the minimum; the last by default",
                "cosine 或 linear 衰减降至最小值的步数，默认为最后一步",
            ),
            minimum=1,
            commands=[PRETRAIN],
        ),
    ] = None
    adam_beta1: Annotated[
        float,
        Option(
            "Training",
            ("AdamW beta1", "AdamW beta1"),
            ("decay rate of the first moment", "一阶矩的衰减率"),
            check=FRACTION,
            commands=[PRETRAIN],
        ),
    ] = 0.9
    adam_beta2: Annotated[
        float,
        Option(
            "Training",
            ("AdamW beta2", "AdamW beta2"),
            ("decay rate of the second moment", "二阶矩的衰减率"),
            check=FRACTION,
            commands=[PRETRAIN],
            in_pretraining={"default": 0.95},
        ),
    ] = 0.999
    weight_decay: Annotated[
        float,
        Option(
            "Training",
            ("Weight decay", "权重衰减"),
            ("AdamW weight decay, except for biases and norms", "AdamW 的权重衰减，不作用于偏置和归一化层"),
            in_pretraining={"default": 0.1},
        ),
    ] = 0.0
    clip_norm: Annotated[
        float,
        Option(
            "Training",
            ("Gradient clipping", "梯度裁剪"),
            ("maximum gradient norm; 0 disables", "梯度范数上限，0 表示不裁剪"),
        ),
    ] = 1.0
    z_loss: Annotated[
        float,
        Option(
            "Training",
            ("Z-loss", "Z-loss 系数"),
            (
                "coefficient of the squared logsumexp of the logits, commonly 1e-4; reported losses exclude it",
                "logits 的 logsumexp 平方项的系数，常用值为 1e-4；报告的损失不含此项",
            ),
            commands=[PRETRAIN],
        ),
    ] = 0.0
    bias_update_rate: Annotated[
        float | None,
        Option(
            "Training",
            ("Router bias update rate", "路由偏置更新步长"),
            (
                "change per step of the bias that balances the experts of DeepSeek and GLM; frozen by default",
                "DeepSeek 和 GLM 用于均衡专家负载的偏置每步的变化量，默认冻结",
            ),
            is_fixed=True,
            in_pretraining={
                "help": (
                    "change per step of the bias that balances the experts of DeepSeek and GLM; 0.001 by default, "
                    "and 0 with LoRA",
                    "DeepSeek 和 GLM 用于均衡专家负载的偏置每步的变化量，默认为 0.001，使用 LoRA 时为 0",
                )
            },
        ),
    ] = None
    mtp_loss_weight: Annotated[
        float | None,
        Option(
            "Training",
            ("Multi-token prediction weight", "多 token 预测权重"),
            (
                "coefficient of the loss of the num_nextn_predict_layers in config.json; 0.1 by default; 0 omits them",
                "config.json 中 num_nextn_predict_layers 各层的损失系数，默认为 0.1，0 表示不训练这些层",
            ),
            is_fixed=True,
            commands=[PRETRAIN],
        ),
    ] = None
    blockwise_above: Annotated[
        int,
        Option(
            "Training",
            ("Blockwise attention above", "分块注意力的长度阈值"),
            (
                "on CPUs without the kernels: tile attention and logits above this length in tokens, to save memory",
                "在 CPU 上不使用内核时：序列超过该 token 数则分块计算注意力和 logits，以节省内存",
            ),
        ),
    ] = MAX_SHORT_LENGTH
    kernels: Annotated[
        int,
        Option(
            "Training",
            ("CPU kernels", "CPU 内核版本"),
            (
                f"version of Muster's kernels for fp32 and bf16 on CPUs, {KERNEL_VERSION} by default; "
                "0 selects MindSpore's operators, as in release 0.5.0",
                f"在 CPU 上以 fp32 或 bf16 计算时所用 Muster 内核的版本，默认为 {KERNEL_VERSION}；"
                "0 表示使用 MindSpore 的算子，与 0.5.0 版本相同",
            ),
            check=(lambda value: value <= KERNEL_VERSION, f"{KERNEL_VERSION}, or 0 for MindSpore's operators"),
            is_fixed=True,
            shows_default=False,
        ),
    ] = 0
    """Submission stores the version for a new job. A spec without one keeps the results of release 0.5.0."""
