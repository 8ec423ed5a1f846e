"""`ctx.HuggingFace`: the settings with which a program enables exports as a Hugging Face model or peft adapter."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class HuggingFace:
    """Enables `muster export --format hf` and, with LoRA, `--format peft`. Name the weights with `ctx.bind_weight`.

    - `base` is the result of `ctx.pretrained`, or a folder. Its configuration and tokenizer files are exported.
      It is None for a model that is trained from scratch. `config` is then all of config.json, and `tokenizer` is a
      folder or a result of `ctx.pretrained`, whose tokenizer is exported without its chat template, and with the
      `eos_token` that `config` gives as `eos_token_id`.
    - `config` overrides top-level fields of config.json.
    - `lora_alpha` is required with LoRA: `M.weight` + lora_alpha / rank × `M.lora_B.weight` @ `M.lora_A.weight`.
      A mapping gives the value of each module M.
    - `lora_dropout` is recorded in an adapter, so that continued training uses it too.
    - `chat_template` is Jinja source that replaces the base's template.
    - `stop_tokens` are token ids that end generation, in addition to the base's.
    - `data_digest` identifies the training data in the export's record.
    - `modules_to_save` are modules that are trained in full beside LoRA, such as lm_head. An adapter includes them.
    - `eval_prompts` is the path of a file of prompts, which the exported model answers at each evaluation.
      The job page shows the answers if the job's `params` have `eval_prompts`.
    - `system` and `chat_template_kwargs` are those of `ctx.text_dataset`. The export records them for generation.
    """

    base: Any
    config: Mapping[str, Any] = field(default_factory=dict)
    lora_alpha: float | Mapping[str, float] | None = None
    chat_template: str | None = None
    stop_tokens: Sequence[int] = ()
    data_digest: str | None = None
    modules_to_save: Sequence[str] = ()
    eval_prompts: str | Path | None = None
    tokenizer: Any = None
    lora_dropout: float = 0.0
    system: str | None = None
    chat_template_kwargs: Mapping[str, Any] | None = None

    def locate_base(self) -> tuple[Path, str, str | None]:
        """Return the folder, name and revision of the base model."""
        return _locate(self.base)

    def locate_tokenizer(self) -> Path | None:
        """Return the tokenizer's folder of a model without a base."""
        return None if self.tokenizer is None else _locate(self.tokenizer)[0]


def _locate(model: Any) -> tuple[Path, str, str | None]:
    if hasattr(model, "revision"):
        return Path(model.folder), model.name, model.revision
    folder = Path(str(os.fspath(model))).expanduser().absolute()
    return folder, str(folder), None
