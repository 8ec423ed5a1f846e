"""The checks of a pretraining job's tokenizers and configuration, and its count of floating-point operations."""

import json
import shutil
from functools import partial
from math import prod
from types import SimpleNamespace

import pytest

from tests.numerics.finetune.pretraining import FAMILIES, FOLDER
from tests.support.datasets.tiny_chat_model import write_model
from tests.support.datasets.token_sources import read_catalog, write_source
from tests.support.messages import pattern
from tests.support.servers.s3_server import BUCKET, run_moto
from workers.common.errors import ProgramError
from workers.recipes.finetune.models import read_config
from workers.recipes.finetune.models.flops import count_flops_per_token
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.pretraining import describe_new_model
from workers.tokens.locations import open_location
from workers.tokens.vocabulary import Source, Vocabulary, match_tokenizer
from workers.weights.pretrained.files import index_weights

CONFIG = {"model_type": "qwen3", "hidden_size": 8, "intermediate_size": 5, "num_hidden_layers": 2}
CONFIG |= {"num_attention_heads": 4}
VOCABULARY = Vocabulary(FOLDER, 257, 7, (256,))


@pytest.fixture(scope="module")
def match(tmp_path_factory):
    """Matches named sources with a named model. `chat` has one more added token, and `other` has other ids."""
    root = tmp_path_factory.mktemp("tokenizers")
    for name in ("base", "chat", "other"):
        path = write_model(root / name) / "tokenizer.json"
        content = json.loads(path.read_bytes())
        if name == "chat":
            content["added_tokens"].append(content["added_tokens"][0] | {"id": 257, "content": "<turn>"})
        if name == "other":
            content["model"]["vocab"] |= {"!": 1, '"': 0}
        path.write_text(json.dumps(content))
        source = write_source(root / f"by-{name}", root / name, ["text"])
        shutil.copytree(source, root / f"bare-{name}", ignore=shutil.ignore_patterns("tokenizer"))

    def match_named(*sources, model=None, vocab_size=None):
        opened = {name: Source(read_catalog(root / name, {})) for name in sources}
        tokenizer = model and SimpleNamespace(folder=root / model, name=model)
        return match_tokenizer(opened, tokenizer, vocab_size, partial(open_location, environment={}))

    return match_named


def test_the_tokenizer_is_the_models_or_else_the_sources_largest(match):
    assert match("by-base", "by-chat", model="base").folder.name == "base"
    found = match("bare-base", "by-base", "by-chat", vocab_size=257)
    assert (found.folder.parent.name, found.size, found.end_tokens) == ("by-chat", 258, (256,))
    assert match("bare-base") == Vocabulary(None, 257, None, (256,))


@pytest.mark.parametrize(
    ("sources", "options", "message"),
    [
        (["by-base", "by-other"], {}, pattern("sources_two_tokenizers", source="by-other", other="by-base")),
        (["by-base", "bare-other"], {}, pattern("sources_two_tokenizers", source="bare-other")),
        (["by-base"], {"model": "other"}, pattern("source_other_tokenizer", source="by-base", tokenizer="other")),
        (["bare-base", "bare-other"], {"model": "base"}, pattern("sources_two_tokenizers")),
        (["by-base"], {"vocab_size": 256}, pattern("vocabulary_too_small", tokenizer="base", size=257)),
        ([], {"model": "base", "vocab_size": 200}, pattern("vocabulary_too_small", vocab_size=200)),
    ],
)
def test_another_tokenizer_or_a_small_vocabulary_is_refused_by_name(match, sources, options, message):
    with pytest.raises(ProgramError, match=message):
        match(*sources, **options)


@pytest.mark.slow
def test_a_tokenizer_in_s3_is_copied_to_the_cache_or_a_scratch_folder(tmp_path):
    write_source(source := tmp_path / "source", write_model(tmp_path / "model"), ["text"])
    with run_moto() as server:
        locate = partial(open_location, environment=server.job_variables())
        for path in source.rglob("*.*"):
            locate(f"s3://{BUCKET}/{path.relative_to(tmp_path)}").write(path.read_bytes())
        sources = {"web": Source(read_catalog(f"s3://{BUCKET}/source", server.job_variables()))}
        for scratch in (None, tmp_path):
            folder = match_tokenizer(sources, None, 257, locate, scratch=scratch).folder
            assert (folder.parent == tmp_path) == bool(scratch)
            for path in (source / "tokenizer").iterdir():
                assert (folder / path.name).read_bytes() == path.read_bytes()


def read_pretraining(**params):
    return read_params({"objective": "pretrain", "sources": {"a": "/a"}} | params)


def test_a_new_model_exports_the_sizes_that_transformers_would_derive_differently():
    _, _, values = describe_new_model({}, read_pretraining(config=CONFIG), VOCABULARY)
    sizes = {"vocab_size": 384, "num_key_value_heads": 4, "head_dim": 128, "max_position_embeddings": 2048}
    tokens = {"bos_token_id": 7, "eos_token_id": 256, "pad_token_id": None}
    assert values == CONFIG | sizes | tokens | {"architectures": ["Qwen3ForCausalLM"], "tie_word_embeddings": False}


@pytest.mark.parametrize(
    ("given", "expected"), [({}, 0.01), *(({"router_aux_loss_coef": each}, each) for each in (0, 0.001))]
)
def test_a_new_mixture_of_experts_trains_with_the_coefficient_that_it_exports(given, expected):
    given = CONFIG | {"model_type": "qwen3_moe"} | given
    for base, params in (({}, {"config": given}), (given, {"model": "a/b", "from_scratch": True})):
        _, config, values = describe_new_model(base, read_pretraining(**params), VOCABULARY)
        assert config.experts.loss_weight == values["router_aux_loss_coef"] == expected


@pytest.mark.parametrize(("tokenizer", "padding"), [(None, 3), ("c/d", None)])
def test_a_hub_model_from_scratch_is_its_language_model_with_the_overrides(tokenizer, padding):
    given = json.loads((FOLDER / "qwen3_5_moe" / "config.json").read_bytes())
    given["text_config"]["pad_token_id"] = 3
    params = read_pretraining(model="a/b", from_scratch=True, tokenizer=tokenizer, config={"num_hidden_layers": 1})
    _, config, values = describe_new_model(given, params, VOCABULARY)
    assert (values["model_type"], values["architectures"]) == ("qwen3_5_moe_text", ["Qwen3_5MoeForCausalLM"])
    assert (values["layer_types"], values["pad_token_id"]) == (["linear_attention"], padding)
    assert (config.num_hidden_layers, config.pad_token_id, "vision_config" in values) == (1, padding, False)


@pytest.mark.parametrize(
    "changes",
    [{"vocab_size": None}, {"pad_token_id": 9}, {"hidden_size": 10, "model_type": "llama"}, {"hidden_size": None}],
)
def test_a_new_model_that_transformers_could_not_load_is_refused_by_name(changes):
    params = read_pretraining(config=CONFIG | {"vocab_size": 9} | changes)
    with pytest.raises(ValueError, match=f"config.json: {next(iter(changes))} is"):
        describe_new_model({}, params, Vocabulary(None, None, None, ()))


def count_flops(given, **params):
    options = read_pretraining(model="a/b", **params)
    return count_flops_per_token(read_config(given, options)[1], options)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_active_matrix_costs_six_operations_per_element(family):
    given = json.loads((FOLDER / family / "config.json").read_bytes())
    shapes = {name: each.shape for name, each in index_weights([FOLDER / family]).items() if "visual" not in name}
    sizes = {name: prod(shape) for name, shape in shapes.items() if len(shape) > 1}
    active = sum(size * (2 / 5 if ".experts." in name else 1) for name, size in sizes.items())
    active -= sizes.get("lm_head.weight", 0)  # an embedding that is not tied is only looked up
    state = 4 * 5 * 7 * family.startswith("qwen3_5")  # of one Gated DeltaNet layer
    without_attention = 2 * count_flops(given, length=2) - count_flops(given, length=4)
    assert without_attention == pytest.approx(6 * (active + 3 * state))


def test_operations_follow_the_formula_of_megatron():
    """Llama 2 7B has 6.61e9 weights in its layers' and its head's matrices."""
    given = {"model_type": "llama", "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008}
    given |= {"num_hidden_layers": 32, "num_attention_heads": 32}
    weights = 6_607_077_376
    attention = 6 * 32 * 4096 * 4096
    assert count_flops(given, length=4096) == 6 * weights + attention
    assert count_flops(given, length=4096, lora=8) == 4 * weights + attention
    windowed = given | {"model_type": "mistral", "num_key_value_heads": 32, "sliding_window": 2048}
    assert count_flops(windowed, length=4096) == 6 * weights + 0.75 * attention
