"""The job's `params`, and the optimizer and data options that they determine.

A field with an `Option` is also a flag of `muster finetune` or `muster pretrain`, a REST field and a field of the
web form.
"""

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any

from .options import (
    FINETUNE,
    PRETRAIN,
    Option,
    drop_nulls,
    list_options,
    read_number,
    read_strings,
    require,
    require_choice,
    require_integer,
)

if TYPE_CHECKING:
    from muster import Context

ATTENTION = ("q_proj", "k_proj", "v_proj", "o_proj")
MLP = ("gate_proj", "up_proj", "down_proj")
DELTA_NET = ("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a", "out_proj")
FUSED_MLP = ("gate_up_proj", "down_proj")
LATENT_ATTENTION = ("q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj")
PROJECTIONS = (*ATTENTION, *MLP, *DELTA_NET, "shared_expert_gate", *LATENT_ATTENTION, "gate_up_proj")
BIAS_UPDATE_RATE = 1e-3
MTP_LOSS_WEIGHT = 0.1
"""These two are the defaults of Megatron-LM."""
LEARNING_RATE = 2e-5
LORA_LEARNING_RATE = 1e-3
LARGE_STEP_RATE_FACTOR = 2
"""Of the default rate, if `pack_length` enlarges the steps. See docs/decisions/language-models.md."""
SCRATCH_LEARNING_RATE = 3e-4
WSD_COOLDOWN = 0.2
"""A longer cooldown no longer lowers the loss (arXiv:2405.18392)."""
KERNEL_VERSION = 1
"""The version of Muster's CPU kernels that new jobs store. A version fixes the order of all operations."""
MAX_SHORT_LENGTH = 768
LOSS_CHUNK_SIZE = 2048
MAX_WHOLE_LENGTH = 256
MAX_WHOLE_LOGITS = 1 << 25
"""The logits of a short sequence are chunked too if it exceeds both this and MAX_WHOLE_LENGTH."""
MAX_UPCAST_HEAD = 1 << 24
"""With LoRA, the logits of a frozen head with more elements are chunked too, so that it can stay in 16 bits."""
POSITIVE = (lambda value: value > 0, "a positive number")
RENAMES = (
    lambda value: len(_parse_renames(value)) == len(value),
    "OLD=NEW pairs, separated by commas, with each OLD once",
)
FRACTION = (lambda value: value < 1, "a fraction below 1")
STEPS_OR_FRACTION = (lambda value: value < 1 or value % 1 == 0, "a fraction below 1, or a number of steps")
NUMBERS = (lambda value: all(map(_is_number, value)), "numbers, separated by commas")
SYSTEM_FILE = re.compile(r"(\S+|(\.{0,2}/|\w:\\).*)\.txt")
"""A value of --system that names a file, unlike a sentence that ends with a file's name."""
ON_POLICY = ("grpo", "distill")
"""The objectives that train on the model's own completions."""
ROLLOUT_OPTIONS = (
    "group_size",
    "max_completion_length",
    "temperature",
    "mask_truncated_completions",
    "rollout_batch_size",
    "max_validation",
)
OWN_OPTIONS = {
    "dpo": ("dpo_beta",),
    "grpo": (*ROLLOUT_OPTIONS, "reward", "reward_weights", "reward_timeout", "scale_rewards", "kl_beta"),
    "distill": (*ROLLOUT_OPTIONS, "teacher", "teacher_revision"),
}
"""The options that other objectives refuse."""
COUNTERPARTS = {
    "sft": {"max_completion_length": "length", "max_validation": "validation"},
    "dpo": {"max_completion_length": "length", "max_validation": "validation", "kl_beta": "dpo_beta"},
    "grpo": {"dpo_beta": "kl_beta", "teacher": "reward"},
    "distill": {"reward": "teacher"},
}
"""For each objective, its own option in place of one that it refuses."""
GRPO_LEARNING_RATE = 1e-6
GRPO_LORA_LEARNING_RATE = 1e-5
DISTILL_LEARNING_RATE = 1e-5
DISTILL_LORA_LEARNING_RATE = 3e-4
MAX_VALIDATION_PROMPTS = 64
BRANCH_FIELDS = ("schedule_steps", "cooldown_floor", "keeps_held_out")
UNNAMED_VALIDATION = "validation"
PLAIN_FIELDS = {
    FINETUNE: ("model", "data", "config", "max_validation", "pack_length", "padding_free", "stack_experts"),
    PRETRAIN: ("model", "sources", "weights", "phases", "config", "objective", "stack_experts", *BRANCH_FIELDS),
}
"""The fields of `Params` that each command's jobs may have besides its options."""


@dataclass(frozen=True)
class Params:
    """The job's `params` and their defaults."""

    model: str | None = None
    data: Sequence[str] = ()
    config: Mapping[str, Any] = field(default_factory=dict)
    """Overrides of config.json, or all of it if there is no model."""
    sources: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The locations of each token dataset of a pretraining job, by its name."""
    weights: Mapping[str, float] | None = None
    """The sources' weights in the mixture. By default, they are the sizes."""
    phases: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    """The weights that apply once a number of steps is complete."""
    schedule_steps: int | None = None
    """The length of the learning rate schedule, if not the job's. Skipped steps do not advance the schedule."""
    cooldown_floor: float | None = None
    """The rate at the end of the cooldown, if not `min_learning_rate`, which also determines earlier rates."""
    keeps_held_out: bool = False
    """Whether the sources hold samples out although there are validation files, as after a branch has added some."""
    max_validation: int | None = None
    """The most prompts that `validation` holds out. There is a limit by default, unless that fraction is given."""
    pack_length: int = 0
    """If not 0, packs are sized by the amount of data instead of by the longest record, up to this many tokens."""
    padding_free: bool = False
    """Whether supervised fine-tuning on NPUs joins the samples of a micro-batch into one sequence."""
    stack_experts: bool = False
    """Whether a partition's experts share their parameters. Submission stores it for a new job on NPUs.

    It is no property of the device, because the conformance check and a continued job need the same parameters.
    """
    revision: Annotated[
        str | None,
        Option(
            "Model",
            ("Revision", "模型版本"),
            ("branch, tag or commit on the hub; main by default", "模型仓库的分支、标签或提交，默认为 main"),
            is_fixed=True,
        ),
    ] = None
    from_scratch: Annotated[
        bool,
        Option(
            "Model",
            ("Train from scratch", "从零训练"),
            (
                "take only the model's configuration and tokenizer, and start from random weights",
                "只使用模型的配置和分词器，权重随机初始化",
            ),
            is_fixed=True,
            is_basic=True,
            commands=[PRETRAIN],
        ),
    ] = False
    depth_scaled_init: Annotated[
        bool,
        Option(
            "Model",
            ("Depth-scaled initialization", "按深度缩放初始化"),
            (
                "from scratch, scale the initial output weights of attention and MLP by 1/sqrt(2 x layers)",
                "从零训练时，将注意力和 MLP 的初始输出权重乘以 1/sqrt(2 x 层数)",
            ),
            is_fixed=True,
            commands=[PRETRAIN],
            in_pretraining={"default": True},
        ),
    ] = False
    tokenizer: Annotated[
        str | None,
        Option(
            "Model",
            ("Tokenizer", "分词器"),
            (
                "hub id or folder of the tokenizer for a model from scratch; by default the model's or the sources'",
                "从零训练时所用分词器的仓库 ID 或目录；默认使用模型或数据源自带的分词器",
            ),
            commands=[PRETRAIN],
        ),
    ] = None
    adapter: Annotated[
        str | None,
        Option(
            "Model",
            ("Adapter to continue", "继续训练的适配器"),
            (
                "hub id or folder of a peft LoRA adapter of the model, whose training is continued",
                "该模型的 peft LoRA 适配器的仓库 ID 或目录，在其基础上继续训练",
            ),
            is_fixed=True,
        ),
    ] = None
    add_tokens: Annotated[
        Sequence[str],
        Option(
            "Model",
            ("Tokens to add", "新增 token"),
            (
                "comma-separated new tokens; the whole embedding and output head are then trained",
                "以英文逗号分隔；此时会训练整个词嵌入和输出层",
            ),
            check=(all, "tokens that are not blank"),
            is_fixed=True,
            shows_default=False,
            commands=[FINETUNE],
        ),
    ] = ()
    lora: Annotated[
        int,
        Option(
            "Model",
            ("LoRA rank", "LoRA 秩"),
            (
                "LoRA rank, commonly 8; 0 trains all weights, which needs more memory",
                "常用值为 8。0 表示全参数微调，需要更多内存",
            ),
            is_fixed=True,
            is_basic=True,
            in_pretraining={"is_basic": False},
        ),
    ] = 0
    lora_alpha: Annotated[
        float,
        Option(
            "Model",
            ("LoRA alpha", "LoRA alpha"),
            ("LoRA scaling numerator; twice the rank by default", "LoRA 缩放系数的分子，默认为秩的两倍"),
            check=POSITIVE,
            shows_default=False,
        ),
    ] = 0.0
    lora_targets: Annotated[
        Sequence[str],
        Option(
            "Model",
            ("LoRA targets", "LoRA 目标层"),
            (
                "comma-separated projections, or all-linear; by default q_proj,v_proj, or with latent attention "
                "the dense MLPs and the shared experts",
                "以英文逗号分隔的投影层名称，或 all-linear；默认为 q_proj,v_proj，"
                "使用潜在注意力（MLA）的模型默认为稠密 MLP 和共享专家",
            ),
            choices=(*PROJECTIONS, "all-linear"),
            is_fixed=True,
            shows_default=False,
        ),
    ] = ()
    lora_dropout: Annotated[
        float,
        Option(
            "Model",
            ("LoRA dropout", "LoRA dropout"),
            ("dropout probability of the adapters' inputs", "适配器输入的 dropout 概率"),
            check=FRACTION,
        ),
    ] = 0.0
    lora_head: Annotated[
        bool,
        Option(
            "Model",
            ("Train the head with LoRA", "LoRA 训练输出层"),
            (
                "with LoRA, also train the whole output head, and the embedding if they are tied",
                "使用 LoRA 时同时训练整个输出层；若与词嵌入共享权重，则一并训练",
            ),
            is_fixed=True,
        ),
    ] = False
    frozen_layers: Annotated[
        int,
        Option(
            "Model",
            ("Frozen layers", "冻结层数"),
            (
                "number of first layers to freeze, and with them the embedding and the output head",
                "冻结最前面的若干层，同时冻结词嵌入和输出层",
            ),
            is_fixed=True,
        ),
    ] = 0
    template: Annotated[
        str | None,
        Option(
            "Data",
            ("Chat template", "对话模板"),
            (
                "replaces the model's chat template: chatml, alpaca, plain or, in the CLI, FILE.jinja",
                "替换模型自带的对话模板：chatml、alpaca 或 plain",
            ),
            commands=[FINETUNE],
        ),
    ] = None
    system: Annotated[
        str | None,
        Option(
            "Data",
            ("System prompt", "系统提示词"),
            (
                "system message of each conversation that has none; in the CLI, also FILE.txt",
                "用于所有自身没有系统消息的对话",
            ),
            check=(
                lambda value: value.strip() and not SYSTEM_FILE.fullmatch(value),
                "the text of a system message; only the flag --system reads a .txt file",
            ),
            is_multiline=True,
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    chat_template_kwargs: Annotated[
        Mapping[str, Any] | None,
        Option(
            "Data",
            ("Chat template arguments", "对话模板参数"),
            (
                'arguments of the chat template as JSON, such as {"enable_thinking": false}; records can override them',
                '以 JSON 给出，如 {"enable_thinking": false}；记录自带的取值优先',
            ),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    rename_columns: Annotated[
        Sequence[str],
        Option(
            "Data",
            ("Rename columns", "重命名列"),
            (
                "comma-separated OLD=NEW pairs, such as title=prompt,body=completion",
                "以英文逗号分隔的 原列名=新列名，如 title=prompt,body=completion",
            ),
            check=RENAMES,
            aliases=["--columns"],
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = ()
    ignore_columns: Annotated[
        Sequence[str],
        Option(
            "Data",
            ("Ignore columns", "忽略列"),
            (
                "comma-separated columns, or unsupported fields of messages, that are not read",
                "不读取的列或消息中不受支持的字段，以英文逗号分隔",
            ),
            check=(all, "names, separated by commas"),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = ()
    skip_bad_records: Annotated[
        bool,
        Option(
            "Data",
            ("Skip bad records", "跳过无效记录"),
            (
                "skip invalid records and list their lines, instead of refusing the file",
                "跳过无效的记录并列出其行号，而不是拒绝整个文件",
            ),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = False
    length: Annotated[
        int,
        Option(
            "Data",
            ("Maximum sequence length", "最大序列长度"),
            (
                "maximum sequence length, in tokens; longer chats are truncated, and longer prompts are dropped",
                "单位为 token，更长的对话会被截断，更长的提示词会被丢弃",
            ),
            minimum=2,
            aliases=["--max-length"],
            in_pretraining={
                "label": ("Sequence length", "序列长度"),
                "help": ("tokens per sequence", "每个序列的 token 数"),
                "default": 2048,
                "aliases": (),
                "is_fixed": True,
                "is_basic": True,
            },
        ),
    ] = 1024
    mask_documents: Annotated[
        bool,
        Option(
            "Data",
            ("Document masking", "文档掩码"),
            (
                "attend only within a document, and restart the positions in each",
                "注意力不跨越文档，每个文档的位置从零开始",
            ),
            is_fixed=True,
            commands=[PRETRAIN],
        ),
    ] = True
    end_token: Annotated[
        int | None,
        Option(
            "Data",
            ("End-of-document token", "文档结束 token"),
            (
                "id of the token that ends each document; by default read from the sources",
                "每个文档末尾的 token ID；默认从数据源读取",
            ),
            is_fixed=True,
            commands=[PRETRAIN],
        ),
    ] = None
    check_tokens: Annotated[
        bool,
        Option(
            "Data",
            ("Check the end token", "检查结束 token"),
            (
                "refuse a source whose end token is absent or does not fit the tokenizer, instead of a warning",
                "数据源的结束 token 缺失或与分词器不符时拒绝该数据源，而不只是警告",
            ),
            commands=[PRETRAIN],
        ),
    ] = True
    validation_samples: Annotated[
        int,
        Option(
            "Data",
            ("Validation sequences", "验证序列数"),
            (
                "sequences held out from each source, or taken from each set of validation files, where 0 takes all",
                "每个数据源留作验证的序列数；有验证文件时为从每组文件中选取的序列数，0 表示全部",
            ),
            is_fixed=True,
            commands=[PRETRAIN],
        ),
    ] = 32
    validation_files: Annotated[
        Sequence[str],
        Option(
            "Data",
            ("Validation files", "验证文件"),
            (
                "comma-separated [NAME=]LOCATION of token files to evaluate on, instead of samples of the sources",
                "用于评估的 token 文件，写作 [名称=]位置，以英文逗号分隔；此时不再从数据源中留出样本",
            ),
            check=(lambda value: all(map(all, map(split_validation_name, value))), "locations, separated by commas"),
            shows_default=False,
            commands=[PRETRAIN],
        ),
    ] = ()
    pack: Annotated[
        bool | None,
        Option(
            "Data",
            ("Packing", "序列打包"),
            (
                "several records per sequence; by default only if 100 steps per epoch remain",
                "将多条记录放入一个序列；默认仅在打包后每轮仍有 100 步时启用",
            ),
            commands=[FINETUNE],
        ),
    ] = None
    mask_empty_think: Annotated[
        bool,
        Option(
            "Data",
            ("Mask empty think blocks", "屏蔽空的思考块"),
            (
                "keep empty think blocks out of the loss, so that the model does not learn to skip reasoning",
                "空的思考块不计入损失，避免模型学会跳过推理",
            ),
            commands=[FINETUNE],
        ),
    ] = False
    validation: Annotated[
        float,
        Option(
            "Data",
            ("Validation split", "验证集比例"),
            ("fraction of the data held out", "留作验证的数据比例"),
            check=FRACTION,
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = 0.05
    validation_data: Annotated[
        str | None,
        Option(
            "Data",
            ("Validation file", "验证数据文件"),
            ("file to evaluate on, instead of a fraction of the data", "在该文件上评估，而不从训练数据中划分验证集"),
            is_file=True,
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    eval_prompts: Annotated[
        str | None,
        Option(
            "Data",
            ("Evaluation prompts", "评估提示词"),
            (
                "file of prompts that the model answers at each evaluation, for the job page",
                "每次评估时模型回答该文件中的提示词，结果显示在作业页面",
            ),
            is_file=True,
            in_pretraining={
                "help": (
                    "file of prompts that the model completes at each evaluation, for the job page",
                    "每次评估时模型续写该文件中的文本，结果显示在作业页面",
                )
            },
        ),
    ] = None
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
                f"version of Muster's kernels for fp32 on CPUs, {KERNEL_VERSION} by default; "
                "0 selects MindSpore's operators, as in release 0.5.0",
                f"在 CPU 上以 fp32 计算时所用 Muster 内核的版本，默认为 {KERNEL_VERSION}；"
                "0 表示使用 MindSpore 的算子，与 0.5.0 版本相同",
            ),
            check=(lambda value: value <= KERNEL_VERSION, f"{KERNEL_VERSION}, or 0 for MindSpore's operators"),
            is_fixed=True,
            shows_default=False,
        ),
    ] = 0
    """Submission stores the version for a new job. A spec without one keeps the results of release 0.5.0."""
    reward: Annotated[
        Sequence[str],
        Option(
            "Rollouts",
            ("Rewards", "奖励函数"),
            (
                "with GRPO, comma-separated functions as FILE.py:NAME, or the built-in exact, math or format",
                "用于 GRPO，以英文逗号分隔：文件.py:函数名，或内置的 exact、math、format",
            ),
            check=(all, "functions, separated by commas"),
            shows_default=False,
            commands=[FINETUNE],
            is_basic=True,
        ),
    ] = ()
    reward_weights: Annotated[
        Sequence[str],
        Option(
            "Rollouts",
            ("Reward weights", "奖励权重"),
            (
                "comma-separated weight of each reward; 1 by default",
                "各奖励的权重，以英文逗号分隔，默认均为 1",
            ),
            check=NUMBERS,
            shows_default=False,
            commands=[FINETUNE],
        ),
    ] = ()
    reward_timeout: Annotated[
        float,
        Option(
            "Rollouts",
            ("Reward timeout", "奖励超时"),
            (
                "seconds for one call of a reward function; a completion that alone takes longer is not trained on",
                "单次调用奖励函数的秒数上限；单独评分仍超时的回答不参与训练",
            ),
            check=POSITIVE,
            commands=[FINETUNE],
        ),
    ] = 60.0
    teacher: Annotated[
        str | None,
        Option(
            "Rollouts",
            ("Teacher", "教师模型"),
            (
                "with distill, hub id or folder of the model or adapter to imitate; it needs the same tokenizer",
                "用于 distill，所模仿的模型或适配器的仓库 ID 或目录，其分词器须与学生模型相同",
            ),
            is_fixed=True,
            commands=[FINETUNE],
            is_basic=True,
        ),
    ] = None
    teacher_revision: Annotated[
        str | None,
        Option(
            "Rollouts",
            ("Teacher revision", "教师模型版本"),
            (
                "the teacher's branch, tag or commit on the hub; main by default",
                "教师模型仓库的分支、标签或提交，默认为 main",
            ),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    group_size: Annotated[
        int,
        Option(
            "Rollouts",
            ("Group size", "分组大小"),
            (
                "completions per prompt, 8 by default or 1 with distill; the batch sizes count completions",
                "每个提示词的回答数，默认为 8，distill 默认为 1；批大小按回答数计算",
            ),
            shows_default=False,
            minimum=1,
            aliases=["--num-generations"],
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = 8
    max_completion_length: Annotated[
        int,
        Option(
            "Rollouts",
            ("Maximum completion length", "最大回答长度"),
            (
                "tokens after which a completion is truncated",
                "回答超过该 token 数时被截断",
            ),
            minimum=1,
            commands=[FINETUNE],
        ),
    ] = 512
    temperature: Annotated[
        float,
        Option(
            "Rollouts",
            ("Temperature", "温度"),
            (
                "sampling temperature",
                "采样温度",
            ),
            check=POSITIVE,
            commands=[FINETUNE],
        ),
    ] = 1.0
    scale_rewards: Annotated[
        str,
        Option(
            "Rollouts",
            ("Reward scaling", "奖励缩放"),
            (
                "divide advantages by the standard deviation of the group or the batch, or by none",
                "优势除以组内（group）或整批（batch）奖励的标准差，或不缩放（none）",
            ),
            choices=("group", "batch", "none"),
            commands=[FINETUNE],
        ),
    ] = "group"
    mask_truncated_completions: Annotated[
        bool,
        Option(
            "Rollouts",
            ("Mask truncated completions", "屏蔽被截断的回答"),
            (
                "keep truncated completions out of the loss",
                "被截断的回答不计入损失",
            ),
            commands=[FINETUNE],
        ),
    ] = False
    kl_beta: Annotated[
        float,
        Option(
            "Rollouts",
            ("KL coefficient", "KL 系数"),
            (
                "with GRPO, weight of the KL divergence from the initial model; TRL's beta",
                "用于 GRPO，与初始模型之间 KL 散度的权重，即 TRL 的 beta",
            ),
            commands=[FINETUNE],
        ),
    ] = 0.0
    rollout_batch_size: Annotated[
        int | None,
        Option(
            "Rollouts",
            ("Rollout batch size", "生成批大小"),
            (
                "completions that a rank generates together; by default half the global batch, at most 64",
                "一个 rank 同时生成的回答数；默认为全局批大小的一半，最多 64",
            ),
            minimum=1,
            commands=[FINETUNE],
        ),
    ] = None
    parts: Annotated[
        int,
        Option(
            "Parallelism",
            ("Tensor-parallel partitions", "张量并行分区数"),
            (
                "tensor-parallel partitions, at most one per key-value head or expert; changes the rounding",
                "不超过键值头或专家的数量，会改变舍入结果",
            ),
            minimum=1,
            is_fixed=True,
            in_pretraining={
                "help": (
                    "tensor-parallel partitions, at most one per key-value head or expert; changes the initial weights",
                    "不超过键值头或专家的数量，会改变初始权重和舍入结果",
                )
            },
        ),
    ] = 1

    @property
    def uses_lora(self) -> bool:
        """Whether the job trains an adapter, new or continued."""
        return bool(self.lora or self.adapter)

    @property
    def is_pretraining(self) -> bool:
        """Whether the job trains on token datasets."""
        return self.objective == PRETRAIN

    @property
    def is_on_policy(self) -> bool:
        """Whether the job trains on its own completions."""
        return self.objective in ON_POLICY

    @property
    def held_out_samples(self) -> int:
        """The number of validation samples that each source holds out."""
        return self.validation_samples if self.keeps_held_out or not self.validation_files else 0

    @property
    def validation_sets(self) -> dict[str, list[str]]:
        """The locations of each set of validation files, by its name."""
        sets: dict[str, list[str]] = {}
        for name, location in map(split_validation_name, self.validation_files):
            sets.setdefault(name, []).append(location)
        return sets

    @property
    def token_files(self) -> dict[str, Sequence[str]]:
        """The locations of the sources and of the validation sets, by the names that messages give them."""
        return {**self.sources, **{label_validation(name): files for name, files in self.validation_sets.items()}}

    @property
    def is_pretrained(self) -> bool:
        """Whether the job starts from the weights of `model`."""
        return bool(self.model) and not self.from_scratch


def split_validation_name(item: str) -> tuple[str, str]:
    """Return the name and the location of an item of `validation_files`. In /data/lang=en, nothing is a name."""
    name, separator, location = item.partition("=")
    is_named = separator and not {*name} & {*"/\\:"}
    return (name.strip(), location.strip()) if is_named else (UNNAMED_VALIDATION, item)


def label_validation(name: str) -> str:
    """Return the name of a validation set among the sources, one of which may have its plain name."""
    return f"validation_files.{name}"


def split_reward(reward: str) -> tuple[str, str]:
    """Return the file and the function of an item of `reward`. A built-in reward has the file ""."""
    file, _, function = reward.rpartition(":")
    return file, function


def name_rewards(rewards: Sequence[str]) -> list[str]:
    """Return the rewards' names in metrics: that of the function, unless several have it."""
    functions = [split_reward(each)[1] for each in rewards]
    return [name if functions.count(name) == 1 else f"{name}_{index}" for index, name in enumerate(functions, 1)]


def _format_numbers(value: Any) -> Any:
    """Return the numbers of YAML or JSON as the strings of a list option."""
    items = value if isinstance(value, list | tuple) else [value]
    return [str(item) if type(item) in (int, float) else item for item in items]


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


def derive_teacher_params(params: Params, is_adapter: bool = False) -> Params:
    """Return the options with which the teacher is built. None of those that change the student applies."""
    adapter = params.teacher if is_adapter else None
    return Params(
        adapter=adapter, blockwise_above=params.blockwise_above, parts=params.parts, stack_experts=params.stack_experts
    )


def create_optimizer(ctx: "Context", params: Params, parameters: Sequence[Any]) -> Any:
    """Return AdamW. As in transformers' Trainer, biases and norms have no weight decay."""
    groups = [
        {"params": [item for item in parameters if item.ndim > 1], "weight_decay": params.weight_decay},
        {"params": [item for item in parameters if item.ndim == 1], "weight_decay": 0.0},
    ]
    rates = ctx.lr_schedule(**select_schedule_options(params))
    return ctx.AdamW([group for group in groups if group["params"]], rates, (params.adam_beta1, params.adam_beta2))


def select_schedule_options(params: Params) -> dict[str, Any]:
    """Return the arguments of `ctx.lr_schedule`."""
    options = {"peak": params.learning_rate, "warmup": params.warmup, "decay": params.schedule}
    options["floor"] = params.min_learning_rate
    if params.cooldown or params.decay_steps:  # nodes of 0.3.0 refuse these
        options |= {"cooldown": params.cooldown, "decay_steps": params.decay_steps}
    if params.cooldown_floor is not None:  # nodes of 0.4.0 refuse it
        options["cooldown_floor"] = params.cooldown_floor
    return options | ({"steps": params.schedule_steps} if params.schedule_steps else {})


def is_long_context(params: Params, lengths: Iterable[int]) -> bool:
    """Return whether attention and logits are computed in tiles. Short sequences are faster as whole graphs."""
    return max(lengths) > params.blockwise_above


def create_loss(
    ctx: "Context", params: Params, head: Sequence[Any], lengths: Sequence[int], reduction: str = "sum"
) -> Any:
    """Return the output head and its cross-entropy, for sequences that are padded to `lengths`."""
    vocab_size = sum(part.shape[0] for part in head)
    is_large = max(lengths) > max(MAX_WHOLE_LENGTH, MAX_WHOLE_LOGITS // vocab_size)
    is_frozen = params.uses_lora and not params.lora_head and not params.add_tokens
    is_large |= is_frozen and sum(part.size for part in head) > MAX_UPCAST_HEAD
    chunk_size = LOSS_CHUNK_SIZE if is_large or is_long_context(params, lengths) else None
    z_loss: dict[str, Any] = {"z_loss": params.z_loss} if params.z_loss else {}  # nodes of 0.4.0 refuse it
    return ctx.VocabCrossEntropy(head, reduction=reduction, chunk_size=chunk_size, **z_loss)


def select_data_options(params: Params, vocab_size: int) -> dict[str, Any]:
    """Return the options of `ctx.text_dataset` that all objectives share."""
    options: dict[str, Any] = {"length": params.length, "validation": params.validation, "template": params.template}
    options["mask_empty_think"] = params.mask_empty_think
    if params.rename_columns or params.ignore_columns or params.skip_bad_records:  # nodes of 0.3.0 refuse these
        options["rename_columns"] = _parse_renames(params.rename_columns)
        options["ignore_columns"] = tuple(params.ignore_columns)
        options["skip_bad_records"] = params.skip_bad_records
    options |= select_chat_settings(params)
    return {**options, "vocab_size": vocab_size, "shrink": True, "group_duplicates": True, "strict": True}


def select_chat_settings(params: Params) -> dict[str, Any]:
    """Return the arguments that the dataset and the export share, if they are set: nodes of 0.5.0 refuse them."""
    return drop_nulls({"system": params.system, "chat_template_kwargs": params.chat_template_kwargs})


def _parse_renames(items: Sequence[str]) -> dict[str, str]:
    """Return the new name of each column, from the items that have the form OLD=NEW."""
    pairs = [[name.strip() for name in item.split("=")] for item in items]
    return {pair[0]: pair[1] for pair in pairs if len(pair) == 2 and all(pair)}


def read_params(given: Mapping[str, Any]) -> Params:
    """Return the job's parameters with their defaults. Raises ValueError for an unknown name or an invalid value."""
    values = drop_nulls(given)
    command = PRETRAIN if values.get("objective") == PRETRAIN else FINETUNE
    options = list_options(Params, command)
    for name in values:
        require_choice("a key of params", name, [*PLAIN_FIELDS[command], *(option.name for option in options)])
    model = values.get("model")
    config = values.get("config", {})
    require(isinstance(model, str) if model else config, "params.model", model, "a model id or folder")
    require(isinstance(config, Mapping), "params.config", config, "a mapping of config.json fields")
    require_choice("params.stack_experts", values.get("stack_experts", False), (True, False))
    if "reward_weights" in values:
        values["reward_weights"] = _format_numbers(values["reward_weights"])
    values |= {item.name: item.read(values[item.name]) for item in options if item.name in values}
    values = _apply_pretraining(values) if command == PRETRAIN else _apply_finetuning(values)
    defaults = {item.name: item.default for item in options}
    return Params(**_apply_schedule(_apply_lora(values), defaults))


def _apply_finetuning(values: dict[str, Any]) -> dict[str, Any]:
    model = values.get("model")
    for name in ("eval_prompts", "adapter", "add_tokens"):
        require(model or name not in values, "params.model", model, f"a model, because params.{name} is set")
    require_integer("params.pack_length", values.get("pack_length", 0), 0)
    require_choice("params.padding_free", values.get("padding_free", False), (True, False))
    data = read_strings("params.data", values.get("data"))
    return _apply_objective(_apply_validation(values | {"data": data}))


def _apply_pretraining(values: dict[str, Any]) -> dict[str, Any]:
    """Read the mixture, and add the learning rate of a model that starts from random weights."""
    values = values | _read_mixture(values)
    require_integer("params.schedule_steps", values.get("schedule_steps", 1))
    require_choice("params.keeps_held_out", values.get("keeps_held_out", False), (True, False))
    if values.get("model") and not values.get("from_scratch"):
        tokenizer = values.get("tokenizer")
        require(not tokenizer, "params.tokenizer", tokenizer, "no value, because a pretrained model has its own")
        is_scaled = values.get("depth_scaled_init")
        require(not is_scaled, "params.depth_scaled_init", is_scaled, "no value, because the weights are pretrained")
        return values | {"depth_scaled_init": False}
    for name in ("lora", "adapter", "frozen_layers"):
        value = values.get(name)
        require(not value, f"params.{name}", value, "no value, because a model from scratch must train all weights")
    return {"learning_rate": SCRATCH_LEARNING_RATE} | values


def _read_mixture(values: Mapping[str, Any]) -> dict[str, Any]:
    given = values.get("sources")
    is_named = isinstance(given, Mapping) and given and all(name and isinstance(name, str) for name in given)
    require(is_named, "params.sources", given, "a mapping from each source's name to its locations")
    sources = {name: read_strings(f"params.sources.{name}", files) for name, files in values["sources"].items()}
    weights = _read_weights("params.weights", values["weights"], sources) if "weights" in values else None
    changes = values.get("phases", {})
    require(isinstance(changes, Mapping), "params.phases", changes, "a mapping from steps to weights")
    phases = {}
    for step, each in changes.items():  # JSON stores the steps as strings
        require(str(step).isdecimal() and int(step) > 0, "a key of params.phases", step, "a step of at least 1")
        phases[int(step)] = _read_weights(f"params.phases.{step}", each, sources)
    return {"sources": sources, "weights": weights, "phases": dict(sorted(phases.items()))}


def _read_weights(name: str, given: Any, sources: Collection[str]) -> dict[str, float]:
    require(isinstance(given, Mapping), name, given, "a mapping from the names of sources to numbers")
    for source in given:
        if source not in sources:  # listing the choices for each of thousands of sources would take seconds
            require_choice(f"a key of {name}", source, list(sources))
    weights = {source: read_number(f"{name}.{source}", weight) for source, weight in given.items()}
    require(any(weights.values()), name, given, "at least one positive weight")
    return weights


def _apply_schedule(given: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    """Add the command's defaults, and the cooldown of wsd."""
    values = defaults | given
    peak = values["learning_rate"]
    for name in ("min_learning_rate", "cooldown_floor"):
        if name in values:
            values[name] = read_number(f"params.{name}", values[name])
            require(values[name] <= peak, f"params.{name}", values[name], f"at most the learning rate, {peak}")
    schedule = values["schedule"]
    decays = schedule in ("cosine", "linear")
    require(
        decays or "decay_steps" not in given,
        "params.schedule",
        schedule,
        "cosine or linear, because params.decay_steps is set",
    )
    return values | {"cooldown": given.get("cooldown", WSD_COOLDOWN if schedule == "wsd" else 0.0)}


def _apply_validation(values: dict[str, Any]) -> dict[str, Any]:
    """Hold out nothing if there is a validation file."""
    if not values.get("validation_data"):
        return values
    fraction = values.get("validation")
    require(not fraction, "params.validation", fraction, "no value, because params.validation_data is set")
    return values | {"validation": 0.0}


def _apply_objective(values: dict[str, Any]) -> dict[str, Any]:
    """Refuse the options of other objectives, and add the defaults of those that differ from supervised fine-tuning."""
    objective = values.get("objective", Params.objective)
    for name in values:
        _require_owner(objective, name)
    uses_lora = values.get("lora") or values.get("adapter")
    if objective == "dpo":
        return {"learning_rate": (LORA_LEARNING_RATE if uses_lora else LEARNING_RATE) / 10} | values
    if objective == "distill":  # no completions are compared, so a step gains more from further prompts
        require(
            values.get("teacher"),
            "params.teacher",
            values.get("teacher"),
            "the model id or folder of a teacher; give it with --teacher",
        )
        rate = DISTILL_LORA_LEARNING_RATE if uses_lora else DISTILL_LEARNING_RATE
        values = {"learning_rate": rate, "group_size": 1} | values
    if objective in ON_POLICY:
        _check_rollouts(values)
        values = {"max_validation": None if "validation" in values else MAX_VALIDATION_PROMPTS} | values
    if objective == "grpo":  # as in TRL
        _check_rewards(values)
        rate = GRPO_LORA_LEARNING_RATE if uses_lora else GRPO_LEARNING_RATE
        return {"learning_rate": rate, "warmup": 0.0, "schedule": "linear"} | values
    return values


def _require_owner(objective: str, name: str) -> None:
    """Refuse an option of other objectives, and name this objective's counterpart."""
    owners = [owner for owner, names in OWN_OPTIONS.items() if name in names]
    listed = " or ".join(map(repr, owners))
    if other := COUNTERPARTS.get(objective, {}).get(name):
        flag = f"--{other.replace('_', '-')}"
        expected = f"{listed}, because params.{name} is set; with {objective!r}, use {flag} (params.{other}) instead"
    else:
        expected = f"{listed}, because params.{name} is set; with {objective!r}, omit that option"
    require(not owners or objective in owners, "params.objective", objective, expected)


def require_context(params: Params, config: Mapping[str, Any], longest: int) -> None:
    """Raise ValueError unless the longest prompt and a whole completion fit the model's context."""
    context = config.get("max_position_embeddings")
    if not isinstance(context, int):
        return
    expected = f"less than the model's context of {context} tokens, to drop long prompts; the longest has {longest}"
    require(longest < context, "params.length", params.length, expected)
    fits = longest + params.max_completion_length <= context
    expected = (
        f"at most the model's context of {context} tokens minus the longest prompt's {longest}; "
        "lower it, or lower params.length to drop long prompts"
    )
    require(fits, "params.max_completion_length", params.max_completion_length, expected)


def _check_rollouts(values: Mapping[str, Any]) -> None:
    size = values.get("group_size", Params.group_size)
    rows = values.get("rollout_batch_size", size)
    require(rows % size == 0, "params.rollout_batch_size", rows, f"a multiple of the group size, {size}")


def _check_rewards(values: Mapping[str, Any]) -> None:
    rewards = values.get("reward")
    require(rewards, "params.reward", rewards, "a function such as rewards.py:correct, or exact, math or format")
    count = len(values["reward"])
    weights = values.get("reward_weights", ("1",) * count)
    require(
        len(weights) == count, "params.reward_weights", ",".join(weights), f"one number for each of {count} rewards"
    )
    size = values.get("group_size", Params.group_size)
    require(size > 1, "params.group_size", size, "at least 2, because GRPO compares the completions of a prompt")


def _apply_lora(values: dict[str, Any]) -> dict[str, Any]:
    """Add the defaults that depend on the LoRA rank."""
    if values.get("adapter"):
        for name in ("lora", "lora_alpha", "lora_targets", "frozen_layers"):
            value = values.get(name)
            require(not value, f"params.{name}", value, "no value, because the continued adapter determines it")
        return {"learning_rate": LORA_LEARNING_RATE} | values
    rank = values.get("lora")
    if not rank:
        for name in sorted(name for name in values if name.startswith("lora_") and values[name]):
            require(rank, "params.lora", rank, f"a LoRA rank, because params.{name} is set")
        return values
    if "all-linear" in values.get("lora_targets", ()):
        values = values | {"lora_targets": PROJECTIONS}
    return {"learning_rate": LORA_LEARNING_RATE, "lora_alpha": 2.0 * rank} | values
