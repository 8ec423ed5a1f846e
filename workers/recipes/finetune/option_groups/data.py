"""The options that determine the training and validation samples."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from ..options import FINETUNE, PRETRAIN, Option
from .checks import FRACTION

RENAMES = (
    lambda value: len(parse_renames(value)) == len(value),
    "OLD=NEW pairs, separated by commas, with each OLD once",
)
SYSTEM_FILE = re.compile(r"(\S+|(\.{0,2}/|\w:\\).*)\.txt")
"""A value of --system that names a file, unlike a sentence that ends with a file's name."""
UNNAMED_VALIDATION = "validation"


@dataclass(frozen=True)
class DataOptions:
    """Options for text in fine-tuning, and for token files in pretraining."""

    dataset_config: Annotated[
        str | None,
        Option(
            "Data",
            ("Dataset configuration", "数据集配置"),
            (
                "configuration (subset) of a hub dataset or a folder; by default the one that its README.md marks",
                "Hub 数据集或目录的配置（子集）；默认使用其 README.md 指定的配置",
            ),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    split: Annotated[
        str | None,
        Option(
            "Data",
            ("Training split", "训练划分"),
            (
                "split to train on, such as train[:1000], train[:10%] or train+test; by default train",
                "用于训练的划分，如 train[:1000]、train[:10%] 或 train+test；默认为 train",
            ),
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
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
            (
                "file to evaluate on, instead of a fraction of the data; in the CLI, also a folder or a hub id",
                "在该文件上评估，而不从训练数据中划分验证集",
            ),
            is_file=True,
            is_fixed=True,
            commands=[FINETUNE],
        ),
    ] = None
    eval_split: Annotated[
        str | None,
        Option(
            "Data",
            ("Evaluation split", "评估划分"),
            (
                "split to evaluate on, such as test[:200], of the validation data or else of the training data",
                "用于评估的划分，如 test[:200]；取自验证数据，未提供时取自训练数据",
            ),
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


def split_validation_name(item: str) -> tuple[str, str]:
    """Return the name and the location of an item of `validation_files`. In /data/lang=en, nothing is a name."""
    name, separator, location = item.partition("=")
    is_named = separator and not {*name} & {*"/\\:"}
    return (name.strip(), location.strip()) if is_named else (UNNAMED_VALIDATION, item)


def parse_renames(items: Sequence[str]) -> dict[str, str]:
    """Return the new name of each column, from the items that have the form OLD=NEW."""
    pairs = [[name.strip() for name in item.split("=")] for item in items]
    return {pair[0]: pair[1] for pair in pairs if len(pair) == 2 and all(pair)}
