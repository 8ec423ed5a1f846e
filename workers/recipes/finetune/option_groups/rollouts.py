"""The options of the objectives that train on the model's own completions."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from ..options import (
    FINETUNE,
    Option,
)
from .checks import POSITIVE

NUMBERS = (lambda value: all(map(_is_number, value)), "numbers, separated by commas")


@dataclass(frozen=True)
class RolloutOptions:
    """Options of GRPO and distillation. OWN_OPTIONS in settings.py says which objective takes each."""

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


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False
