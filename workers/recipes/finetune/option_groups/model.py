"""The options that select the initial model and the weights that are trained."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from ..options import FINETUNE, PRETRAIN, Option
from .checks import FRACTION, POSITIVE

ATTENTION = ("q_proj", "k_proj", "v_proj", "o_proj")
MLP = ("gate_proj", "up_proj", "down_proj")
DELTA_NET = ("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a", "out_proj")
FUSED_MLP = ("gate_up_proj", "down_proj")
LATENT_ATTENTION = ("q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj")
PROJECTIONS = (*ATTENTION, *MLP, *DELTA_NET, "shared_expert_gate", *LATENT_ATTENTION, "gate_up_proj")


@dataclass(frozen=True)
class ModelOptions:
    """The source of the initial weights, and LoRA."""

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
