"""Property test: seeded compositions of model patterns train as in plain MindSpore, in every mode and layout.

`pytest tests/numerics/programs/test_patterns.py -m endurance -k from-N` runs 50 seeds again. A failure names its seed.
"""

import random

import pytest

from tests.numerics.programs.patterns import LAYOUTS, Case, find_failures

pytestmark = [pytest.mark.mindspore]
GRAPH_LAYERS = "Plain", "Normalized", "UpdatedThenUsed", "SharedActivation", "Frozen"
PYTHON_LAYERS = (
    "UsedThenUpdated",
    "ViewedAndReplaced",
    "Renormalized",
    "Cached",
    "CachedInDict",
    "CachedInObject",
    "ForwardHook",
    "BackwardHook",
    "AddedInPlace",
    "Uncompilable",
    "Folded",
)
"""Graph mode does not compile them, or computes something else than PyNative mode in plain MindSpore too."""
CONNECTED_LAYERS = "Borrowing", "Switched", "GlobalList", "ListArgument", "SideChannel", "Masked"
"""They need the code between the blocks, which an nn.SequentialCell lacks."""
STATEFUL_LAYERS = {
    "Counter": "blocks_python_state",
    "RunningMean": "blocks_python_state",
    "Undeclared": "refused_forward_changes",
}
GRAPH_FEATURES = (
    "twice",
    "twice",
    "feedback",
    "detach",
    "residual",
    "shared activation",
    "pseudo labels",
    "ema",
    "ema first",
    "threshold",
    "integers",
    "detached weight",
    "running mean",
    "layer buffer",
)
PYTHON_FEATURES = "lengths", "numpy", "branch", "count", "items", "no grad", "rare skip", "rare weight", "cache"
PIPELINES = [name for name, fields in LAYOUTS.items() if "stages" in fields]
BATCH = 50
SAMPLED_SEEDS = range(1010, 1013), range(1013, 1016), range(1016, 1020)


def draw_program(choice, mode):
    """Return the `params` of a program. In graph mode it has only what MindSpore's compiler supports."""
    is_sequential = choice.random() < (0.5 if mode == "graph" else 0.15)
    kinds = GRAPH_LAYERS
    if mode != "graph":
        kinds += PYTHON_LAYERS + (() if is_sequential else CONNECTED_LAYERS)
    layers = choice.choices(choice.sample(kinds, 2), k=choice.randint(2, 3))
    if mode != "graph" and choice.random() < 0.06:
        layers[0] = choice.choice([*STATEFUL_LAYERS])
    if is_sequential:
        features = ["sequential", *choice.choice([[], ["dense before dropout"], ["no dropout"]])]
    else:
        features = choice.sample(GRAPH_FEATURES + (() if mode == "graph" else PYTHON_FEATURES), choice.randint(0, 3))
        features += ["borrow"] if "Borrowing" in layers or "layer buffer" in features else []
    return {"layers": layers, "features": sorted(set(features)), "size": choice.randrange(3)}


def list_refusals(params, mode, layout):
    """Return the error codes that the documentation allows for a run."""
    layers = {*params["layers"]}
    features = {*params["features"]}
    codes = []
    codes += [STATEFUL_LAYERS[name] for name in layers & STATEFUL_LAYERS.keys()]
    if "SideChannel" in layers and (layout in PIPELINES or mode.endswith(":all")):
        codes.append("blocks_side_channel")
    if layout in PIPELINES and "rare weight" in features:
        codes += ["pipeline_remote_weight", "blocks_other_calls"]
    blocks = len(params["layers"]) + ("dense before dropout" in features) + 1
    if layout == "interleaved" and "sequential" in features and blocks < 4:
        codes.append("blocks_too_few")
    # A shared buffer makes the second call depend on the first.
    is_chained = "feedback" in features or ("twice" in features and "Borrowing" in layers)
    if layout == "interleaved" and is_chained:
        codes.append("pipeline_repeated_block")
    return codes


def draw_cases(seed):
    """Return the runs of one program: eager mode on one rank and in stages, and a further mode and layout."""
    choice = random.Random(seed)
    mode = choice.choice(["graph", "blocks", "blocks", "blocks:all", "eager:all"])
    params = draw_program(choice, mode) | {"seed": seed}
    layouts = [*LAYOUTS] if mode != "graph" else ["one rank", "ZeRO-1"]
    if mode == "graph":
        layouts += ["two stages"] * 2 * ("sequential" in params["features"])
        mode = choice.choice(["graph", "graph", "graph:all"])
    runs = {"eager": ("one rank", choice.choice(PIPELINES)), mode: (choice.choice(layouts),)}
    return [
        Case(params, each, names, {name: list_refusals(params, each, name) for name in names})
        for each, names in runs.items()
    ]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "seeds",
    [
        *(pytest.param(seeds, id=f"sample-{seeds.start}", marks=pytest.mark.sample(1)) for seeds in SAMPLED_SEEDS),
        *(pytest.param(range(n, n + BATCH), id=f"from-{n}", marks=pytest.mark.endurance) for n in range(0, 300, BATCH)),
    ],
)
def test_programs_train_as_in_plain_mindspore(seeds, tmp_path):
    assert find_failures([case for seed in seeds for case in draw_cases(seed)], tmp_path) == []


def test_rarely_drawn_layers_train_in_blocks_mode(tmp_path):
    programs = ({"layers": [name, name], "features": [], "size": 2} for name in ("CachedInDict", "Folded"))
    assert find_failures([Case(params, "blocks", ("one rank",)) for params in programs], tmp_path) == []
