"""A draw's model, loss and gradients in transformers. It runs in the PyTorch process, and uses nothing of Muster."""

import copy
import json
import re
from collections import Counter
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText
from transformers.masking_utils import create_causal_mask
from transformers.modeling_layers import MtpLayer
from transformers.models.qwen3_moe.modeling_qwen3_moe import load_balancing_loss_func

from tests.numerics.finetune import missing_families
from tests.numerics.finetune.draws import BIASED_ROUTING, END_TOKEN, Draw

SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
VISION = {"depth": 1, "hidden_size": 8, "intermediate_size": 4, "num_heads": 2, "patch_size": 2}
VISION |= {"num_position_embeddings": 4, "spatial_merge_size": 1}
EXPERT = re.compile(r"(.+\.experts)\.(\d+)\.(gate|up|down)_proj\.weight")
IGNORED = -100
BIAS = "e_score_correction_bias"
Tensors = dict[str, torch.Tensor]
missing_families.register()


def write_model(folder: Path, draw: Draw) -> None:
    """Write a model whose activations, attention scores and logits are all of order 1, so that errors show."""
    text = json.dumps(add_vision(draw.config) if draw.files.has_vision else draw.config)
    folder.mkdir()
    (folder / "config.json").write_text(text)
    torch.manual_seed(draw.seed)
    model = select_class(folder).from_config(AutoConfig.from_pretrained(folder))
    add_prediction_layers(model, draw.config.get("num_nextn_predict_layers", 0))
    for name, bias in model.named_buffers():
        if name.endswith(BIAS):  # often negative, so that an expert outside the best groups must not count as 0
            bias.normal_(-0.3, 0.2)
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):  # some heads remember across chunks
            parameter.data = torch.rand_like(parameter) * 4 - 4
        elif parameter.ndim == 1:
            parameter.data += 0.3 * torch.randn_like(parameter)
        else:
            parameter.data = torch.randn_like(parameter) / parameter.shape[-1] ** 0.5
    model.to(getattr(torch, draw.files.dtype)).save_pretrained(
        folder,
        max_shard_size="2KB" if draw.files.is_sharded else "1GB",
        save_original_format=draw.config["model_type"] in ("qwen3_moe", *BIASED_ROUTING),  # three tensors per expert
    )
    if draw.files.has_old_spelling:
        (folder / "config.json").write_text(text)
    write_tokenizer(folder)


def add_prediction_layers(model: torch.nn.Module, count: int) -> list[MtpLayer]:
    """Append layers for multi-token prediction under their published names, and return them. The model skips them."""
    layers = []
    for _ in range(count):
        config = copy.deepcopy(model.config)
        config.first_k_dense_replace = 0
        config.mlp_layer_types = ["sparse"]
        layers.append(layer := MtpLayer(config, type(model.model.layers[0]), type(model.model.norm), 0))
        block = layer.mtp_block
        block.enorm = layer.enorm
        block.hnorm = layer.hnorm
        block.eh_proj = layer.eh_proj
        block.shared_head = torch.nn.ModuleDict({"norm": layer.post_norm})
        model.model.layers.append(block)
    return layers


def read_prediction_weights(folder: Path, draw: Draw) -> Tensors:
    """Return a folder's tensors for multi-token prediction, without the copies of the embedding and the head."""
    tensors = {name: x.float() for file in folder.glob("*.safetensors") for name, x in load_file(file).items()}
    own = (name for name in tensors if is_prediction_weight(name, draw.config["num_hidden_layers"]))
    return {name: tensors[name] for name in own if not name.endswith(("embed_tokens.weight", "head.weight"))}


def is_prediction_weight(name: str, layers: int) -> bool:
    match = re.match(r"model\.layers\.(\d+)\.", name)
    return bool(match) and int(match[1]) >= layers


def add_vision(config: dict) -> dict:
    """Return a Qwen3.5 configuration in its published form, with a vision encoder."""
    [architecture] = config["architectures"]
    return {
        "model_type": config["model_type"].removesuffix("_text"),
        "architectures": [architecture.replace("CausalLM", "ConditionalGeneration")],
        "tie_word_embeddings": config["tie_word_embeddings"],
        "text_config": {name: value for name, value in config.items() if name != "architectures"},
        "vision_config": VISION | {"out_hidden_size": config["hidden_size"]},
    }


def write_tokenizer(folder: Path) -> None:
    """Write a byte-level tokenizer without merges, and a chat template."""
    symbols = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(symbols)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL_TOKENS)
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": SPECIAL_TOKENS[-1], "chat_template": CHATML}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))


def select_class(folder: Path) -> type:
    has_vision = "vision_config" in json.loads((folder / "config.json").read_bytes())
    return AutoModelForImageTextToText if has_vision else AutoModelForCausalLM


def load_model(folder: Path) -> torch.nn.Module:
    """Return a model in float32, after asserting that the files have exactly its weights."""
    options = {"dtype": torch.float32, "attn_implementation": "eager", "experts_implementation": "eager"}
    model, report = select_class(folder).from_pretrained(folder, output_loading_info=True, **options)
    layers = model.config.get_text_config().num_hidden_layers
    if getattr(model.config, "num_nextn_predict_layers", 0):
        report["unexpected_keys"] = [
            name for name in report["unexpected_keys"] if not is_prediction_weight(name, layers)
        ]
    assert not any(report.values()), report
    return model.eval()


def view_tensor(model: torch.nn.Module, name: str, attribute: str = "data") -> torch.Tensor:
    """Return the `data` or `grad` of a tensor of the weight files. transformers stacks the experts."""
    if (match := EXPERT.fullmatch(name)) is None:
        parameter = model.get_parameter_or_buffer(name)
        tensor = getattr(parameter, attribute)
        return torch.zeros_like(parameter) if tensor is None else tensor
    experts, index, projection = match.groups()
    if projection == "down":
        return view_tensor(model, f"{experts}.down_proj", attribute)[int(index)]
    gate, up = view_tensor(model, f"{experts}.gate_up_proj", attribute)[int(index)].chunk(2)
    return gate if projection == "gate" else up


def list_adapters(weights: Tensors) -> list[tuple[str, str, str]]:
    """Return the names of each adapted weight and of its factors A and B."""
    modules = (name.removesuffix(".lora_A.weight") for name in weights if name.endswith(".lora_A.weight"))
    return [(f"{each}.weight", f"{each}.lora_A.weight", f"{each}.lora_B.weight") for each in modules]


class ReferenceModel:
    """Computes a draw's loss and gradients on given weights. Each document runs alone, without padding or packing."""

    def __init__(self, folder: Path, draw: Draw) -> None:
        self.model = load_model(folder)
        self.initial = load_model(folder)
        """The reference of DPO."""
        self._draw = draw
        self._config = self.model.config.get_text_config()
        self._tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        self._lora_scale = draw.params.get("lora_alpha", 0) / draw.params.get("lora", 1)
        self._predictions = add_prediction_layers(self.model, draw.config.get("num_nextn_predict_layers", 0))
        add_prediction_layers(self.initial, len(self._predictions))
        self.load_weights(self.initial, read_prediction_weights(folder, draw))
        self.counts: dict[str, Counter] = {}
        """The tokens of each expert in the latest `differentiate`, by the name of its router's bias."""
        for name, module in self.model.named_modules():
            if hasattr(module, BIAS):
                module.register_forward_hook(partial(self._count_choices, f"{name}.{BIAS}"))

    def _count_choices(self, name: str, router: torch.nn.Module, inputs: tuple, outputs: tuple) -> None:
        self.counts.setdefault(name, Counter()).update(outputs[2].ravel().tolist())

    def load_weights(self, model: torch.nn.Module, weights: Tensors) -> None:
        """Copy the weights into a model, and merge the adapters."""
        for name, values in weights.items():
            if ".lora_" not in name:
                view_tensor(model, name).copy_(values)
        for base, a, b in list_adapters(weights):
            view_tensor(model, base).add_(self._lora_scale * weights[b] @ weights[a])

    def differentiate(self, weights: Tensors, initial: Tensors) -> tuple[torch.Tensor, Tensors]:
        """Return the loss and each weight's gradient. Those of LoRA's factors follow from the merged weight's."""
        self.load_weights(self.model, weights)
        self.load_weights(self.initial, initial)
        self.model.zero_grad()
        self.counts = {}
        loss = self._compute_loss()
        loss.backward()
        gradients = {name: view_tensor(self.model, name, "grad") for name in weights if ".lora_" not in name}
        for base, a, b in list_adapters(weights):
            merged = self._lora_scale * view_tensor(self.model, base, "grad")
            gradients |= {a: weights[b].T @ merged, b: merged @ weights[a].T}
        return loss.detach(), gradients

    def _compute_loss(self) -> torch.Tensor:
        records = self._draw.records
        if self._draw.params.get("objective") == "pretrain":
            length = self._draw.params["length"]
            samples = torch.tensor(records).unfold(0, length + 1, length)
            return sum(self._run_sample(each[:-1], each[1:]) for each in samples) / (len(records) - 1)
        terms = [self._run_pair(each) if "chosen" in each else self._run_document(self.model, each) for each in records]
        total = 0
        for micro_batch in [terms] if self._draw.spec["shards"] == 1 else [[term] for term in terms]:
            losses, weights, routers = zip(*micro_batch, strict=True)
            total += sum(losses) + sum(weights) * self._compute_balancing_loss([x for each in routers for x in each])
        return total / sum(weight for _, weight, _ in terms)

    def _run_sample(self, ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        """Return a sample's summed loss. That of arXiv:2412.19437, equation 25, enters only the gradient."""
        ends = (ids == END_TOKEN).nonzero().ravel() + 1 if self._draw.params["mask_documents"] else ids[:0]
        total = 0
        for tokens in filter(len, torch.arange(len(ids)).tensor_split(ends)):
            hidden = self.model.model(ids[None, tokens], use_cache=False).last_hidden_state
            total += self._sum_losses(hidden, labels[tokens])
            for depth, layer in enumerate(self._predictions, 1):
                hidden = self._predict(layer, ids.roll(-depth)[None, tokens], hidden)
                loss = self._sum_losses(hidden, labels[tokens[depth:]])
                total += (loss - loss.detach()) * self._draw.params["mtp_loss_weight"] / len(self._predictions)
        return total

    def _predict(self, layer: MtpLayer, ids: torch.Tensor, hidden: torch.Tensor) -> torch.Tensor:
        positions = torch.arange(ids.shape[1])[None]
        embeddings = self.model.model.embed_tokens(ids)
        mask = create_causal_mask(self._config, embeddings, None, None, positions)
        return layer(embeddings, hidden, self.model.model.rotary_emb(embeddings, positions), mask, positions, None)

    def _sum_losses(self, hidden: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.model.lm_head(hidden[0, : len(labels)]), labels, reduction="sum")

    def _run_document(self, model: torch.nn.Module, document: dict) -> tuple[torch.Tensor, int, list]:
        """Return the summed cross-entropy, the number of labels, and a list with the router logits if there are any."""
        ids = torch.tensor(document["input_ids"])
        labels = torch.tensor(document["labels"][1:])
        options = {"output_router_logits": True} if "num_experts" in self._draw.config else {}
        output = model(ids[None, : self._draw.params["length"]], use_cache=False, **options)
        loss = torch.nn.functional.cross_entropy(output.logits[0, : len(labels)], labels, reduction="sum")
        return loss, int((labels != IGNORED).sum()), [output.router_logits] if options else []

    def _run_pair(self, record: dict) -> tuple[torch.Tensor, int, list]:
        """Return the DPO loss, in the form of `_run_document`."""
        margin = 0
        routers = []
        for answer, sign in (record["chosen"], 1), (record["rejected"], -1):
            document = self._tokenize(record["prompt"], answer)
            loss, _, logits = self._run_document(self.model, document)
            with torch.no_grad():
                initial_loss, _, _ = self._run_document(self.initial, document)
            margin += sign * (initial_loss - loss)
            routers += logits
        return -torch.nn.functional.logsigmoid(self._draw.params["dpo_beta"] * margin), 1, routers

    def _tokenize(self, prompt: str, answer: str) -> dict:
        """Return a conversation whose labels are the answer and its end-of-turn token."""
        texts = f"<|im_start|>user\n{prompt}<|im_end|>\n<|im_start|>assistant\n", f"{answer}<|im_end|>", "\n"
        before, trained, after = (self._tokenizer.encode(text).ids for text in texts)
        return {"input_ids": before + trained + after, "labels": [IGNORED] * len(before) + trained + [IGNORED]}

    def _compute_balancing_loss(self, routers: list) -> torch.Tensor | int:
        """Return the weighted load-balancing loss, given the router logits of each document in a micro-batch."""
        if not routers:
            return 0
        layers = tuple(map(torch.cat, zip(*routers, strict=True)))
        loss = load_balancing_loss_func(layers, layers[0].shape[1], self._config.num_experts_per_tok)
        return self._config.router_aux_loss_coef * loss
