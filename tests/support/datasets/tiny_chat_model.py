"""A random one-layer Llama with a byte-level tokenizer and a chat template, and chats to fine-tune it on."""

import json

import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

WIDTH = 8
VOCABULARY = 257
CONFIG = {
    "model_type": "llama",
    "vocab_size": VOCABULARY,
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "tie_word_embeddings": True,
}
TEMPLATE = (
    "{% for item in messages %}{{ item.role }}:\n{{ item.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)
ANSWER = "<b>你好</b> [/x]"
"""Text that must not be interpreted as HTML or terminal markup."""


def write_model(folder, **config):
    folder.mkdir()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["</s>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "</s>", "chat_template": TEMPLATE}))
    (folder / "config.json").write_text(json.dumps(CONFIG | config))
    save_file(create_weights(), folder / "model.safetensors")
    return folder


def create_weights():
    projections = [*(f"self_attn.{name}" for name in "qkvo"), "mlp.gate", "mlp.up", "mlp.down"]
    shapes = {f"layers.0.{name}_proj": (WIDTH, WIDTH) for name in projections} | {"embed_tokens": (VOCABULARY, WIDTH)}
    shapes |= dict.fromkeys(("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"), WIDTH)
    rng = np.random.default_rng(0)
    return {f"model.{name}.weight": rng.standard_normal(shape, np.float32) / 2 for name, shape in shapes.items()}


def write_adapter(folder, base, **settings):
    """Write a random LoRA adapter of rank 2 for the model's value projection."""
    folder.mkdir()
    config = {"peft_type": "LORA", "base_model_name_or_path": base, "r": 2, "target_modules": ["v_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config | settings))
    down = np.random.default_rng(0).standard_normal((2, WIDTH), np.float32)
    module = "base_model.model.model.layers.0.self_attn.v_proj"
    factors = {f"{module}.lora_A.weight": down, f"{module}.lora_B.weight": down.T.copy()}
    save_file(factors, folder / "adapter_model.safetensors")
    return folder


def write_chats(path, last_line=""):
    """Write 20 chats, and then `last_line`."""
    chats = [[{"role": "user", "content": f"Q{n}"}, {"role": "assistant", "content": ANSWER}] for n in range(20)]
    path.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats) + last_line)
    return path
