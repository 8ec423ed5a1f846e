"""The job's `params`: the groups of options, the fields that are no options, and the values derived from them.

A field with an `Option` is also a flag of `muster finetune` or `muster pretrain`, a REST field and a field of the
web form. parsing.py creates `Params` from a job spec.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

from .option_groups.data import DataOptions, split_validation_name
from .option_groups.model import ModelOptions
from .option_groups.rollouts import RolloutOptions
from .option_groups.training import TrainingOptions
from .options import FINETUNE, PRETRAIN, Option

# A service of release 0.6.0 or earlier searches this file for an option's name, and refuses or drops an option that it
# does not find. These are the options of that release. Do not add new ones.
# adam_beta1 adam_beta2 adapter add_tokens bias_update_rate blockwise_above chat_template_kwargs check_tokens clip_norm
# config cooldown cooldown_floor data decay_steps depth_scaled_init dpo_beta end_token eval_prompts from_scratch
# frozen_layers group_size ignore_columns keeps_held_out kernels kl_beta learning_rate length lora lora_alpha
# lora_dropout lora_head lora_targets mask_documents mask_empty_think mask_truncated_completions max_completion_length
# max_validation min_learning_rate model mtp_loss_weight objective pack pack_length padding_free parts phases
# rename_columns revision reward reward_timeout reward_weights rollout_batch_size scale_rewards schedule schedule_steps
# skip_bad_records sources stack_experts system teacher teacher_revision temperature template tokenizer validation
# validation_data validation_files validation_samples warmup weight_decay weights z_loss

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
BRANCH_FIELDS = ("schedule_steps", "cooldown_floor", "keeps_held_out")
PLAIN_FIELDS = {
    FINETUNE: ("model", "data", "config", "max_validation", "pack_length", "padding_free", "stack_experts"),
    PRETRAIN: ("model", "sources", "weights", "phases", "config", "objective", "stack_experts", *BRANCH_FIELDS),
}
"""The fields of `Params` that each command's jobs may have besides its options."""


@dataclass(frozen=True)
class PlainFields:
    """The fields that a command's arguments, a branch or the submission sets, and that have no flag."""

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


@dataclass(frozen=True)
class Params(RolloutOptions, TrainingOptions, DataOptions, ModelOptions, PlainFields):
    """The job's `params` and their defaults. The help lists the options of the last base class first."""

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
    def split_options(self) -> dict[str, str]:
        """The options that select the records, if they are set. A host of an earlier release has none of them."""
        options = {"dataset_config": self.dataset_config, "split": self.split, "eval_split": self.eval_split}
        return {name: value for name, value in options.items() if value}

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


def derive_teacher_params(params: Params, is_adapter: bool = False) -> Params:
    """Return the options with which the teacher is built. None of those that change the student applies."""
    adapter = params.teacher if is_adapter else None
    return Params(
        adapter=adapter, blockwise_above=params.blockwise_above, parts=params.parts, stack_experts=params.stack_experts
    )
