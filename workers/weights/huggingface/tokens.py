"""The tokenizer, chat template and stop tokens of a base model with an adapter, and the addition of tokens to them."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.huggingface.adapter_config import read_json
from workers.weights.huggingface.metadata import COPIED_FILES, encode_json
from workers.weights.pretrained.snapshots import CODE_PATTERNS, LICENSE_PATTERNS, match_files

TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
GENERATION_CONFIG = "generation_config.json"
ADDED = "added_tokens_decoder"
TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")
TEMPLATE_FILES = ("chat_template.jinja", "additional_chat_templates/")
SPECIAL_TOKENS = "special_tokens_map.json"


def list_model_files(base: Path, adapter: Path | None) -> dict[str, Path]:
    """Return the files other than config.json and the weights, by name. An adapter's replace the base's."""
    files = _find_files(base)
    own = _find_files(adapter) if adapter else {}
    if TOKENIZER_CONFIG in own:  # these files of the base would take precedence over it
        dropped = (SPECIAL_TOKENS, *TEMPLATE_FILES) if _has_template(own) else (SPECIAL_TOKENS,)
        files = {name: path for name, path in files.items() if not name.startswith(dropped)}
    kept = {name: files[name] for name in match_files(files, *LICENSE_PATTERNS, *CODE_PATTERNS)}
    return files | own | kept


def write_tokenizer(folder: Path, base: Path, adapter: Path | None, tokens: Sequence[str] = ()) -> range:
    """Write the files of `list_model_files` with further tokens, and return the ids of those. Raises ProgramError."""
    for name, path in list_model_files(base, adapter).items():
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copyfile(path, folder / name)
    if adapter and (adapter / GENERATION_CONFIG).is_file() and (base / GENERATION_CONFIG).is_file():
        _merge_stop_tokens(folder / GENERATION_CONFIG, base / GENERATION_CONFIG)
    if tokens and not (folder / TOKENIZER).is_file():
        raise ProgramError(Reason.of("text_no_tokenizer", folder=str(base)))
    return _add_tokens(folder, tokens) if tokens else range(0)


def count_ids(base: Path, adapter: Path | None = None) -> int | None:
    """Return the highest token id plus one, or None without a tokenizer. Raises ProgramError."""
    files = list_model_files(base, adapter)
    if TOKENIZER not in files:
        return None
    config = read_json(files[TOKENIZER_CONFIG]) if TOKENIZER_CONFIG in files else {}
    return int(max(_load_tokenizer(files[TOKENIZER], config)[1].get_vocab().values())) + 1


def describe_changed_text(folder: Path, tokens: Sequence[str]) -> list[Reason]:
    """Return a note if the text around an added token does not survive tokenization.

    Llama 2's normalizer prepends a space to the text after each added token. Changing that would also change the tokens
    after the model's special tokens.
    """
    if not tokens:
        return []
    _, tokenizer = _load_tokenizer(folder / TOKENIZER, {})
    tokenizer.no_padding()
    tokenizer.no_truncation()
    for token in tokens:
        text = f"a{token}b"
        decoded = tokenizer.decode(tokenizer.encode(text, add_special_tokens=False).ids).lstrip(" ")
        if decoded != text:
            return [Reason.of("tokens_change_text", token=repr(token), text=repr(text), decoded=repr(decoded))]
    return []


def _find_files(folder: Path) -> dict[str, Path]:
    paths = (path for pattern in COPIED_FILES for path in sorted(folder.glob(pattern)) if path.is_file())
    return {path.relative_to(folder).as_posix(): path for path in paths}


def _has_template(files: dict[str, Path]) -> bool:
    return "chat_template.jinja" in files or bool(read_json(files[TOKENIZER_CONFIG]).get("chat_template"))


def _merge_stop_tokens(path: Path, base: Path) -> None:
    """Add the base's stop tokens, which are the ones that peft uses."""
    config = read_json(path)
    values = config.get("eos_token_id"), read_json(base).get("eos_token_id")
    own, others = ([value] if isinstance(value, int) else value or [] for value in values)
    if missing := [token for token in others if token not in own]:
        path.write_bytes(encode_json(config | {"eos_token_id": own + missing}))


def _add_tokens(folder: Path, tokens: Sequence[str]) -> range:
    """Add tokens that match their exact text anywhere. They are not special, so decoding never skips them."""
    config = read_json(folder / TOKENIZER_CONFIG) if (folder / TOKENIZER_CONFIG).is_file() else {}
    library, tokenizer = _load_tokenizer(folder / TOKENIZER, config)
    ids = []
    for token in tokens:
        if tokenizer.token_to_id(token) is not None:
            raise ProgramError(Reason.of("tokens_known", token=repr(token)))
        tokenizer.add_tokens([library.AddedToken(token, normalized=False)])
        ids.append(tokenizer.token_to_id(token))
        decoded = tokenizer.decode(ids[-1:])
        if decoded != token:
            raise ProgramError(Reason.of("tokens_undecodable", token=repr(token), decoded=repr(decoded)))
    tokenizer.save(str(folder / TOKENIZER))
    if ADDED in config:
        for index, token in zip(ids, tokens, strict=True):
            config[ADDED][str(index)] = {"content": token} | dict.fromkeys(TOKEN_FLAGS, False)
        (folder / TOKENIZER_CONFIG).write_bytes(encode_json(config))
    return range(ids[0], ids[-1] + 1)


def _load_tokenizer(path: Path, config: dict[str, Any]) -> tuple[Any, Any]:
    """Return the library, and the tokenizer with the tokens that only its configuration has, which keep their ids."""
    try:
        import tokenizers  # a job's own environment needs it only for text
    except ImportError as error:
        raise ProgramError(Reason.of("text_library", package="tokenizers", why=error)) from error
    try:
        tokenizer = tokenizers.Tokenizer.from_str(path.read_text("utf-8-sig"))
        for _, token in sorted(config.get(ADDED, {}).items(), key=lambda item: int(item[0])):
            if tokenizer.token_to_id(token["content"]) is None:
                tokenizer.add_tokens([tokenizers.AddedToken(**token)])
    except Exception as error:  # the library raises no narrower type
        raise ProgramError(Reason.of("text_unreadable", file=path.name, why=error)) from error
    return tokenizers, tokenizer
