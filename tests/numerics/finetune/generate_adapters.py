"""Writes an adapter of each kind that Muster accepts, and adapters.json: peft's results after it loads them again.

Run it with `.venv-torch/bin/python`. The results are the logits after the start of the first document of tokens.jsonl,
and the mean loss of all documents. sampling.json has transformers' probabilities for some generation configurations.
"""

import json
from copy import deepcopy
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors import safe_open
from safetensors.torch import save_file

FOLDER = Path(__file__).parent
PROMPT_LENGTH = 9
TABLES = ["embed_tokens", "lm_head"]
MLP = ["gate_proj", "up_proj", "down_proj"]
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]
PATTERNS = {"rank_pattern": {"layers.1.self_attn.q_proj": 2, "down_proj": 5}, "alpha_pattern": {r"0\.mlp\..*": 11}}
KINDS = {
    "all-linear": ("llama", {"target_modules": "all-linear", "lora_dropout": 0.1, "init_lora_weights": "gaussian"}),
    "rslora-patterns": ("qwen3", {"target_modules": ["q_proj", "down_proj"], "use_rslora": True, **PATTERNS}),
    "regex": ("mistral", {"target_modules": r".*\.[ko]_proj", "exclude_modules": ["0.self_attn.o_proj"]}),
    "one-layer": ("qwen2", {"layers_to_transform": [1], "layers_pattern": "layers", "init_lora_weights": "nora"}),
    "norms": ("qwen3", {"modules_to_save": ["input_layernorm", "norm"], "init_lora_weights": "eva", "bias": "all"}),
    "tables": ("qwen3", {"modules_to_save": TABLES, "init_lora_weights": "orthogonal", "r": 2}),
    "tables-tied": ("llama", {"modules_to_save": TABLES, "ensure_weight_tying": True}),
    "tables-untied": ("llama", {"modules_to_save": TABLES, "init_lora_weights": False}),
    "head-untied": ("llama", {"modules_to_save": ["lm_head"]}),
    "embedding-untied": ("gemma3_text", {"modules_to_save": ["embed_tokens"]}),
    "resized": ("llama", {"modules_to_save": TABLES, "vocab_size": 40}),
    "resized-head": ("llama", {"modules_to_save": ["lm_head"], "vocab_size": 40}),
    "resized-frozen": ("qwen3", {"vocab_size": 40}),
    "table-factors": ("gemma3_text", {"target_modules": ["q_proj", *TABLES]}),
    "head-factors": ("mistral", {"target_modules": ["q_proj", "lm_head"]}),
    "router": ("qwen3_moe", {"target_modules": "all-linear"}),
    "separate-experts": ("qwen3_moe", {}),
    "text-only": ("qwen3_5_moe", {"target_modules": ["in_proj_qkv", "q_proj"], "target_parameters": EXPERTS}),
    "vision": ("qwen3_5_moe", {"target_modules": ["qkv", "out_proj"]}),
    "latent": ("deepseek_v3", {"target_modules": ["q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj", *MLP]}),
    "fused": ("glm4", {"target_modules": "all-linear"}),
}
"""The base model and the settings of each kind. `vocab_size` resizes the base first."""
GENERATION_CONFIGS = [
    {"do_sample": True, "temperature": 0.7, "top_k": 20, "top_p": 0.8, "repetition_penalty": 1.3},
    {"do_sample": True, "temperature": 2.0},
    {"do_sample": True, "top_k": 0, "min_p": 0.05},
    {"do_sample": False, "repetition_penalty": 3.0},
]


def load_base(kind):
    name, settings = KINDS[kind]
    [architecture] = json.loads((FOLDER / name / "config.json").read_text())["architectures"]
    loader = transformers.AutoModelForCausalLM if kind == "text-only" else getattr(transformers, architecture)
    model = loader.from_pretrained(FOLDER / name, dtype=torch.float32, experts_implementation="eager")
    if "vocab_size" in settings:
        model.resize_token_embeddings(settings["vocab_size"], mean_resizing=False)
    return model


def save_adapter(kind, folder):
    name, settings = KINDS[kind]
    settings = {"r": 3, "lora_alpha": 5, "target_modules": ["q_proj", "v_proj"], "task_type": "CAUSAL_LM"} | settings
    settings.pop("vocab_size", None)
    adapted = get_peft_model(load_base(kind), LoraConfig(**deepcopy(settings)))  # peft changes the lists
    for parameter in adapted.parameters():
        parameter.data += parameter.requires_grad * torch.randn_like(parameter) / 5
    adapted.save_pretrained(folder)
    (folder / "README.md").unlink()
    config = json.loads((folder / "adapter_config.json").read_text()) | {"base_model_name_or_path": name}
    if kind == "all-linear":
        config["target_modules"] = kind  # peft saves the list of modules, but also loads the shorthand
    if kind == "separate-experts":
        config["target_modules"] = MLP
        save_separate_experts(name, folder)
    (folder / "adapter_config.json").write_text(json.dumps(config, sort_keys=True) + "\n")


def save_separate_experts(name, folder):
    """Write the tensors that peft saved with transformers 4, in which each expert was a module."""
    with safe_open(FOLDER / name / "model.safetensors", "pt") as file:
        shapes = {key.removesuffix(".weight"): file.get_slice(key).get_shape() for key in file.offset_keys()}
    tensors = {}
    for module in sorted(module for module in shapes if module.endswith(tuple(MLP))):
        tensors[f"base_model.model.{module}.lora_A.weight"] = torch.randn(3, shapes[module][1]) / 5
        tensors[f"base_model.model.{module}.lora_B.weight"] = torch.randn(shapes[module][0], 3) / 5
    save_file(tensors, folder / "adapter_model.safetensors")


def evaluate_adapter(kind, folder):
    model = PeftModel.from_pretrained(load_base(kind), folder).eval()
    lines = (FOLDER / "tokens.jsonl").read_text().splitlines()
    documents = [torch.tensor(json.loads(line)["input_ids"]) for line in lines]
    logits = [model(input_ids=ids[None]).logits[0] for ids in documents]
    predictions = torch.cat([each[:-1] for each in logits])
    loss = torch.nn.functional.cross_entropy(predictions, torch.cat([ids[1:] for ids in documents]))
    rounded = [round(value, 6) for value in logits[0][PROMPT_LENGTH - 1].tolist()]
    return {"base": KINDS[kind][0], "loss": round(loss.item(), 6), "logits": rounded}


def list_probabilities():
    """Yield the first token's logits and probabilities. The vocabulary exceeds transformers' default top_k."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=60, initializer_range=0.5, **sizes))
    ids = torch.arange(0, 60, 2)[None]
    outputs = {"output_logits": True, "output_scores": True, "return_dict_in_generate": True}
    for config in GENERATION_CONFIGS:
        model.generation_config = transformers.GenerationConfig(**config)
        output = model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=1, **outputs)
        scores = output.scores[0][0]
        probabilities = scores.softmax(0) if config["do_sample"] else torch.eye(60)[output.sequences[0, -1]]
        rounded = [[round(value, 7) for value in each.tolist()] for each in (output.logits[0][0], probabilities)]
        yield {"config": config, "ids": ids[0].tolist(), "logits": rounded[0], "probabilities": rounded[1]}


if __name__ == "__main__":
    torch.set_num_threads(1)
    results = []
    for kind in KINDS:
        torch.manual_seed(0)
        save_adapter(kind, FOLDER / "adapters" / kind)
        with torch.no_grad():
            results.append(f'"{kind}": {json.dumps(evaluate_adapter(kind, FOLDER / "adapters" / kind))}')
    (FOLDER / "adapters.json").write_text("{\n" + ",\n".join(results) + "\n}\n")
    (FOLDER / "sampling.json").write_text("[\n" + ",\n".join(map(json.dumps, list_probabilities())) + "\n]\n")
