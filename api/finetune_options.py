"""The options of fine-tuning and pretraining, from which the CLI flags, REST fields and web forms are generated.

The recipe's `Params` declares the program's options. This module adds those that set fields of the job spec.
"""

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import yaml

from api.reward_files import name_reward_files
from workers.common.errors import ProgramError
from workers.common.jobfolder.bundle import BundleError
from workers.common.jobfolder.data_files import name_files
from workers.common.jobfolder.dataset_layout import CARD_FILES, Dataset, is_dataset_id, list_folder, open_dataset
from workers.common.jobfolder.jobfile import read_spec
from workers.common.messages.reason import Reason
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.models import FAMILIES
from workers.recipes.finetune.objectives import OBJECTIVES
from workers.recipes.finetune.options import FINETUNE, PRETRAIN, Option, list_options
from workers.recipes.finetune.settings import OWN_OPTIONS, Params

CONJUNCTIONS = (", ", " or "), ("、", " 或 ")
DURATION_OPTIONS = ("warmup", "cooldown")
"""A pretraining request may give these in tokens."""
DURATION_HELP = ("; or tokens, such as 1B", "；也可以是 token 数，如 1B")
PLAIN_FIELDS = {FINETUNE: (), PRETRAIN: ("sources", "weights", "phases")}
"""The fields that only one command's request has, besides its options."""


@dataclass(frozen=True)
class JobOptions:
    """Options that set fields of the job spec, mostly of their name. The recipe's job.yaml has further defaults."""

    tokens: Annotated[
        str | None,
        Option(
            "Training",
            ("Token budget", "训练 token 数"),
            ("tokens to train on, such as 500M, 10B or 1.5T", "如 500M、10B、1.5T 或 100亿"),
            is_basic=True,
            commands=[PRETRAIN],
        ),
    ] = None
    epochs: Annotated[
        float | None,
        Option(
            "Training",
            ("Epochs", "训练轮数"),
            ("passes over the data, such as 0.5", "遍历数据的次数，可以是小数"),
            is_basic=True,
            commands=[FINETUNE],
        ),
    ] = None
    steps: Annotated[
        int | None,
        Option(
            "Training",
            ("Steps", "训练步数"),
            ("optimizer steps, instead of epochs", "优化器步数，用于代替训练轮数"),
            minimum=1,
            in_pretraining={"help": ("optimizer steps, instead of a token budget", "优化器步数，用于代替 token 数")},
        ),
    ] = None
    global_batch_size: Annotated[
        int | None,
        Option(
            "Training",
            ("Global batch size", "全局批大小"),
            (
                "sequences per step over all ranks, 32 with rollouts; the default grows if a rank would get none, "
                "and NPUs get fewer, longer packs",
                "所有 rank 每步处理的序列总数，生成回答的训练目标默认为 32；若有 rank 分不到序列，默认值会自动增大；"
                "NPU 上默认使用更少、更长的打包序列",
            ),
            minimum=1,
            aliases=["--batch-size"],
            in_pretraining={
                "help": (
                    "sequences per step over all ranks; the default grows with the token budget",
                    "所有 rank 每步处理的序列总数；默认值随训练 token 数增大",
                ),
                "is_basic": True,
                "shows_default": False,
            },
        ),
    ] = None
    micro_batch_size: Annotated[
        int | None,
        Option(
            "Training",
            ("Micro-batch size", "Micro-batch 大小"),
            (
                "sequences per forward pass; on NPUs and with rollouts, the default grows for short sequences",
                "每次前向计算的序列数；在 NPU 上或生成回答时，若序列较短，默认值会自动增大",
            ),
            minimum=1,
            in_pretraining={"help": ("sequences per forward pass", "每次前向计算的序列数")},
        ),
    ] = None
    seed: Annotated[int, Option("Training", ("Seed", "随机种子"), ("random seed", "决定初始化和样本顺序"))] = 0
    evaluate_every: Annotated[
        int | None,
        Option(
            "Training",
            ("Evaluation interval", "评估间隔"),
            ("evaluation interval, in steps", "单位为步"),
            in_pretraining={
                "help": (
                    "evaluation interval, in steps; about a hundredth of the run by default",
                    "单位为步，默认约为总步数的百分之一",
                )
            },
        ),
    ] = None
    eval_on_start: Annotated[
        bool | None,
        Option(
            "Training",
            ("Evaluate before training", "训练前评估"),
            ("report the validation loss of the initial model, as step 0", "将初始模型的验证损失记为第 0 步"),
        ),
    ] = None
    early_stopping: Annotated[
        int | None,
        Option(
            "Training",
            ("Early stopping", "早停容忍次数"),
            (
                "stop after this number of evaluations without a lower validation loss, or a higher reward with GRPO",
                "验证损失连续未下降（GRPO 为奖励连续未上升）的评估次数",
            ),
            in_pretraining={
                "help": (
                    "stop after this number of evaluations without a lower validation loss",
                    "验证损失连续未下降的评估次数",
                )
            },
            minimum=1,
        ),
    ] = None
    keep_best: Annotated[
        bool,
        Option(
            "Training",
            ("Keep the best checkpoint", "保留最佳检查点"),
            (
                "keep and export the checkpoint with the lowest validation loss, or the highest reward with GRPO",
                "保留并导出验证损失最低（GRPO 为奖励最高）的检查点",
            ),
            in_pretraining={
                "help": (
                    "keep and export the checkpoint with the lowest validation loss",
                    "保留并导出验证损失最低的检查点",
                )
            },
        ),
    ] = False
    keep_every: Annotated[
        int | None,
        Option(
            "Training",
            ("Kept checkpoint interval", "检查点保留间隔"),
            (
                "interval of the checkpoints that are kept for branches, in steps; by default up to five are kept. "
                "The one at the start of the cooldown is always kept, unless this is 0",
                "为分支保留的检查点的间隔步数；默认最多保留五个。除非设为 0，否则总会保留冷却开始处的检查点",
            ),
            commands=[PRETRAIN],
        ),
    ] = None
    s3_endpoint: Annotated[
        str | None,
        Option(
            "Data",
            ("S3 endpoint", "S3 服务地址"),
            ("URL of the store that has the s3:// sources; AWS by default", "s3:// 数据源所在存储的 URL，默认为 AWS"),
            commands=[PRETRAIN],
        ),
    ] = None
    s3_region: Annotated[
        str | None,
        Option(
            "Data",
            ("S3 region", "S3 区域"),
            ("region of the s3:// sources", "s3:// 数据源所在的区域"),
            commands=[PRETRAIN],
        ),
    ] = None
    secrets: Annotated[
        Sequence[str],
        Option(
            "Data",
            ("Team secrets", "团队密钥"),
            (
                "comma-separated team secrets that the job gets; s3:// sources add AWS_ACCESS_KEY_ID and "
                "AWS_SECRET_ACCESS_KEY",
                "作业使用的团队密钥，以英文逗号分隔；有 s3:// 数据源时自动加入 AWS_ACCESS_KEY_ID 和 "
                "AWS_SECRET_ACCESS_KEY",
            ),
            commands=[PRETRAIN],
        ),
    ] = ()
    device: Annotated[
        str,
        Option(
            "Parallelism",
            ("Device", "设备"),
            (
                "one of cpu, npu and gpu (experimental); auto selects NPUs if your team can get them, or else CPUs",
                "选择 auto 时，若团队能获得 NPU 则使用 NPU，否则使用 CPU；gpu 为实验性功能",
            ),
            choices=("auto", "cpu", "npu", "gpu"),
            is_basic=True,
        ),
    ] = "auto"
    precision: Annotated[
        str,
        Option(
            "Parallelism",
            ("Precision", "计算精度"),
            (
                "data type of matmuls: fp32, fp16 or bf16; auto selects bf16 on NPUs that have it, or else fp32",
                "矩阵乘法的数据类型；auto 表示在支持 bf16 的 NPU 上使用 bf16，否则使用 fp32",
            ),
            choices=("auto", "fp32", "fp16", "bf16"),
            is_basic=True,
        ),
    ] = "auto"
    ranks: Annotated[
        int,
        Option(
            "Parallelism",
            ("Ranks", "Rank 数"),
            (
                "training processes; at given batch and accumulation group sizes, any number has the same result",
                "训练进程数；批大小和累积组大小相同时不影响训练结果",
            ),
            minimum=1,
            is_basic=True,
        ),
    ] = 1
    max_ranks: Annotated[
        int | None,
        Option(
            "Parallelism",
            ("Maximum ranks", "最大 rank 数"),
            ("upper limit for autoscaling and `muster scale`", "自动扩缩容和 muster scale 的上限"),
            minimum=1,
        ),
    ] = None
    tensor_parallel: Annotated[
        int | None,
        Option(
            "Parallelism",
            ("Tensor-parallel degree", "张量并行度"),
            ("tensor-parallel degree, at most the number of partitions (--parts)", "不超过张量并行分区数"),
            minimum=1,
        ),
    ] = None
    pipeline_parallel: Annotated[
        int | None,
        Option(
            "Parallelism",
            ("Pipeline stages", "流水线阶段数"),
            ("number of pipeline stages", "流水线并行的阶段数"),
            minimum=1,
        ),
    ] = None
    optimizer_sharding: Annotated[
        int | None,
        Option(
            "Parallelism",
            ("Optimizer sharding", "优化器状态分片数"),
            (
                "number of data-parallel model copies across which the optimizer state is sharded (ZeRO-1)",
                "将优化器状态切分到多少个数据并行的模型副本上（ZeRO-1）",
            ),
            minimum=1,
        ),
    ] = None
    weight_sharding: Annotated[
        int | None,
        Option(
            "Parallelism",
            ("Weight sharding", "权重分片数"),
            (
                "number of data-parallel ranks across which weights, gradients and optimizer state are sharded "
                "(ZeRO-3, FSDP)",
                "将权重、梯度和优化器状态切分到多少个数据并行的 rank 上（ZeRO-3、FSDP）",
            ),
            minimum=1,
            aliases=["--fsdp"],
        ),
    ] = None
    transport: Annotated[
        str,
        Option(
            "Parallelism",
            ("Transport", "通信方式"),
            (
                "how NPUs exchange tensors: host or hccl; auto selects hccl on nodes that have passed `muster doctor`",
                "NPU 之间交换张量的方式；auto 表示在通过 muster doctor 检查的节点上使用 hccl，否则经主机内存",
            ),
            choices=("auto", "host", "hccl"),
        ),
    ] = "auto"
    name: Annotated[
        str | None,
        Option(
            "Options",
            ("Job name", "作业名称"),
            ("job name; MODEL-DATA by default", "默认由模型名和数据文件名组成"),
            shows_default=False,
            in_pretraining={"help": ("job name; MODEL-pretrain by default", "默认为模型名加 -pretrain")},
        ),
    ] = None


def describe_families(language: int = 0) -> str:
    """Return the names of the model families as a phrase, in English (0) or Chinese (1)."""
    return _join([family.name for family in FAMILIES.values()], language)


def _join(names: list[str], language: int) -> str:
    comma, conjunction = CONJUNCTIONS[language]
    return conjunction.join(filter(None, (comma.join(names[:-1]), names[-1])))


def format_default(option: Option) -> str:
    """Return the default as a user would type it, or an empty string if there is none to show."""
    if option.default is None or not option.shows_default:
        return ""
    if option.kind is list:
        return ",".join(option.default)
    return f"{option.default:g}" if option.kind is float else str(option.default)


def format_help(option: Option) -> str:
    """Return the English help with the default."""
    default = "" if option.default is False else format_default(option)
    return f"{option.help[0]} (default: {default})" if default else option.help[0]


def name_inputs(data: Any, options: dict[str, Any]) -> tuple[dict[str, Path], dict[str, Any]]:
    """Return the paths of all local files by name, and the options that name one of them."""
    paths = name_files(data, Path())
    names = {}
    for option in filter(options.get, FILE_OPTIONS):
        [path] = name_files(options[option], Path()).values()
        names[option] = f"{option}/{path.name}"  # a training file may have the same name
        paths[names[option]] = path
    reward_paths, reward_options = name_reward_files(options)
    return paths | reward_paths, names | reward_options


@dataclass(frozen=True)
class Inputs:
    """The data of a fine-tuning request, as the client finds it."""

    paths: dict[str, Path]
    """The files to upload, by name."""
    options: dict[str, Any]
    """The options that name a file, a folder or a hub dataset."""
    training: list[str]
    """The names of the training files, folders and hub datasets, in order."""
    notes: list[Reason]

    def format_data(self, digests: dict[str, str]) -> dict[str, str | None]:
        """Return the request's `data`."""
        return {**dict.fromkeys(self.training), **digests}


def select_inputs(data: Any, options: dict[str, Any]) -> Inputs:
    """Return the hub ids and the local files, which include only a folder's splits. Raises ValueError."""
    items = [*data] if isinstance(data, list | tuple) else [data]
    held_out = options.get("validation_data")
    local = [item for item in items if not _is_hub_id(item)]
    is_mapping = isinstance(data, Mapping)
    paths, names = name_inputs(
        data if is_mapping else local, options | ({"validation_data": None} if _is_hub_id(held_out) else {})
    )
    local_names = iter(paths)
    training = (
        [*name_files(data, Path())]
        if is_mapping
        else [item if _is_hub_id(item) else next(local_names) for item in items]
    )
    for name, count in Counter(training).items():
        if count > 1 or any(str(parent) in training for parent in PurePosixPath(name).parents):
            raise ValueError(Reason.of("dataset_repeated", name=name))
    used: dict[Path, tuple[Dataset, list[str]]] = {}
    files = {}
    for name, path in paths.items():
        if not path.is_dir():
            files[name] = path
            continue
        splits = [options.get("split") or "train"] if name in training else [options.get("eval_split")]
        splits += [options["eval_split"]] if options.get("eval_split") and not held_out else []
        try:
            dataset, chosen = _select_members(path, options.get("dataset_config"), splits)
        except ProgramError as error:
            raise ValueError(Reason.from_error(error)) from error
        files |= {f"{name}/{file}": path / file for file in chosen}
        used.setdefault(path.resolve(), (dataset, []))[1].extend(chosen)
    notes = [note for dataset, chosen in used.values() for note in dataset.describe_unused(chosen)]
    return Inputs(files, names, training, notes)


def _is_hub_id(item: Any) -> bool:
    """Return whether an argument names a hub dataset, which a Path never does. Raises ValueError for a typo."""
    if isinstance(item, str) and is_dataset_id(item, Path()):
        return True
    if isinstance(item, str | Path) and not os.path.exists(path := Path(item).expanduser()):
        why = Reason.of("dataset_no_path", name=repr(str(item)))
        similar = get_close_matches(path.name, os.listdir(path.parent) if path.parent.is_dir() else [], 1, 0.8)
        raise BundleError(
            Reason.of("dataset_similar_path", why=why, path=path.with_name(similar[0])) if similar else why
        )
    return False


def _select_members(folder: Path, config: str | None, splits: list[str | None]) -> tuple[Dataset, list[str]]:
    """Return the dataset, and the files from which the job selects the same splits as from the whole folder."""
    name = folder.resolve().name
    dataset = open_dataset(name, list_folder(folder), config, lambda file: (folder / file).read_bytes(), _parse_yaml)
    chosen = [file for split in splits for file in dataset.list_files(split or dataset.validation_split)]
    return dataset, [*chosen, *(file for file in CARD_FILES if file in dataset.files)]


def _parse_yaml(text: str) -> Any:
    try:
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split())) from error


def list_objectives(option: Option) -> list[str]:
    """Return the objectives that take an option, or none if all do."""
    return [objective for objective, names in OWN_OPTIONS.items() if option.name in names]


def list_foreign_fields(command: str) -> list[str]:
    """Return the request fields that only the other command has."""
    names = {
        each: [*PLAIN_FIELDS[each], *(option.name for option in options)] for each, options in COMMAND_OPTIONS.items()
    }
    return [name for listed in names.values() for name in listed if name not in names[command]]


def explain_foreign_field(command: str, name: str) -> Reason:
    """Return the refusal of a field or flag that only the other command has."""
    return Reason.of("pretrain_only_option" if command == FINETUNE else "finetune_only_option", name=name)


def _list_command_options(command: str) -> list[Option]:
    owners = (Params, SPEC_DEFAULTS["params"]), (JobOptions, SPEC_DEFAULTS)
    options = [_complete_option(option, spec) for owner, spec in owners for option in list_options(owner, command)]
    return [*map(_accept_tokens, options)] if command == PRETRAIN else options


def _accept_tokens(option: Option) -> Option:
    if option.name not in DURATION_OPTIONS:
        return option
    english, chinese = map(str.__add__, option.help, DURATION_HELP)
    return replace(option, kind=str, help=(english, chinese))


def _complete_option(option: Option, spec: dict[str, Any]) -> Option:
    """Fill in the registered objectives in the help, and the default from job.yaml."""
    english, chinese = (
        text.replace("{objectives}", _join(list(OBJECTIVES), language)) for language, text in enumerate(option.help)
    )
    choices = list(OBJECTIVES) if option.name == "objective" else option.choices
    return replace(option, help=(english, chinese), choices=choices, default=spec.get(option.name, option.default))


SPEC_DEFAULTS = read_spec(FOLDER)[0]
COMMAND_OPTIONS = {command: _list_command_options(command) for command in (FINETUNE, PRETRAIN)}
PARAM_NAMES = tuple(vars(Params()))
"""An option with one of these names sets a key of `params`."""
FILE_OPTIONS = [option.name for option in COMMAND_OPTIONS[FINETUNE] if option.is_file]
