"""A model in the format in which DeepSeek publishes it, and transformers' view of its fine-tune's exports.

It runs in the PyTorch process, and uses nothing of Muster.
"""

import json
from dataclasses import replace
from pathlib import Path

import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, FineGrainedFP8Config
from transformers.modeling_layers import MtpModel

from tests.numerics.finetune.draws import BIASED_ROUTING, Files, make_draw
from tests.numerics.finetune.generate_fp8 import dequantize
from tests.numerics.finetune.reference_model import load_model, write_model

BLOCK = 2, 4
VOCAB_SIZE = 259
"""That of the tokenizer, so that a new token enlarges the tables."""
SIZES = {"vocab_size": VOCAB_SIZE, "intermediate_size": 12, "tie_word_embeddings": False, "dtype": "bfloat16"}
EXPERTS = {"moe_intermediate_size": 4, "num_nextn_predict_layers": 1}
MTP = "model.layers.2."
TABLES = {f"{MTP}embed_tokens.weight": "model.embed_tokens.weight", f"{MTP}shared_head.head.weight": "lm_head.weight"}


def write_fp8_model(path: str, family: str) -> None:
    """Write a fixture's architecture. The projections that consist of whole blocks are FP8."""
    folder = Path(path)
    config = json.loads((Path(__file__).with_name(family) / "config.json").read_bytes()) | SIZES
    config |= EXPERTS if family in BIASED_ROUTING else {}
    write_model(folder, replace(make_draw(0), config=config, files=Files("bfloat16", False, True, False)))
    tensors = load_file(folder / "model.safetensors")
    if family in BIASED_ROUTING:
        tensors |= {name: tensors[source].clone() for name, source in TABLES.items()}
    for name, weight in list(tensors.items()):
        if "_proj" in name and weight.ndim == 2 and not (len(weight) % BLOCK[0] or weight.shape[1] % BLOCK[1]):
            blocks = weight.float().reshape(-1, BLOCK[0], weight.shape[1] // BLOCK[1], BLOCK[1])
            scales = blocks.abs().amax((1, 3), keepdim=True) / 448
            tensors[name] = (blocks / scales).reshape(weight.shape).to(torch.float8_e4m3fn)
            tensors[f"{name}_scale_inv"] = scales[:, 0, :, 0].contiguous()
    save_file(tensors, folder / "model.safetensors")
    config["quantization_config"] = {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": BLOCK}
    if family == "deepseek_v3":
        config["auto_map"] = {"AutoConfig": "absent.Config", "AutoModelForCausalLM": "absent.DeepseekV3ForCausalLM"}
    (folder / "config.json").write_text(json.dumps(config))


def load_dequantized(folder: Path) -> torch.nn.Module:
    """Return a base in float32, after transformers has rounded it to bfloat16. The tables have a new token's row."""
    options = {"attn_implementation": "eager", "experts_implementation": "eager", "trust_remote_code": False}
    quantization = FineGrainedFP8Config(dequantize=True)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype="bfloat16", quantization_config=quantization, **options)
    model.resize_token_embeddings(VOCAB_SIZE + 1, mean_resizing=False)
    for table in model.get_input_embeddings(), model.lm_head:
        table.weight.data[-1] = table.weight[:-1].double().mean(0)
    return model.float().eval()


@torch.no_grad()
def evaluate_fp8_exports(path: str, data: str) -> list[float]:
    """Return the losses of the base, the merged model and the adapter, after checking the exports."""
    folder = Path(path)
    AutoConfig.from_pretrained(folder / "hf", trust_remote_code=True)  # as is usual for DeepSeek
    merged = load_model(folder / "hf")
    if merged.config.model_type in BIASED_ROUTING:
        check_prediction_layer(merged, folder)
    adapted = PeftModel.from_pretrained(load_dequantized(folder / "model"), folder / "peft")
    documents = [torch.tensor(json.loads(line)["input_ids"]) for line in Path(data).read_text().splitlines()]
    models = load_dequantized(folder / "model"), merged, adapted
    logits = [torch.cat([model(input_ids=ids[None]).logits[0, :-1] for ids in documents]) for model in models]
    torch.testing.assert_close(*logits[1:], rtol=0, atol=1e-4)
    labels = torch.cat([ids[1:] for ids in documents])
    return [torch.nn.functional.cross_entropy(each, labels).item() for each in logits]


def check_prediction_layer(merged: torch.nn.Module, folder: Path) -> None:
    """Assert that the export has the base's MTP layer with its own tables, and that transformers loads it."""
    base, exported = (load_file(folder / name / "model.safetensors") for name in ("model", "hf"))
    expected = {name: x for name, x in base.items() if name.startswith(MTP) and not name.endswith("_scale_inv")}
    for name in expected:
        if (scales := base.get(f"{name}_scale_inv")) is not None:
            expected[name] = dequantize(base[name], scales, BLOCK)
    expected |= {name: exported[source] for name, source in TABLES.items()}
    found = {name: x for name, x in exported.items() if name.startswith(MTP)}
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    if merged.config.model_type != "glm4_moe_lite":  # for which transformers has no MTP
        merged._keys_to_ignore_on_load_unexpected = [MTP]  # it knows only the layer numbers of the published models
        MtpModel.from_pretrained(merged)
