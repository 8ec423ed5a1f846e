"""Checks of compiled graphs for state that checkpoints would miss: stateful RNGs and unregistered parameters."""

import inspect
import re
import sys
from collections.abc import Collection, Iterator, Sequence

from mindspore import nn

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.internals.cells import get_primitives
from workers.compute.internals.compiler import export_mindir
from workers.compute.rng.graph_summary import summarize_graph

INPUT = re.compile(r"(batch|gradients)\d+")
"""MindSpore's names for the inputs of Muster's graphs: all other parameters of a graph are real ones."""

STATEFUL = (
    "Dropout",
    "Dropout2D",
    "Dropout3D",
    "DropoutDoMask",
    "DropoutGenMask",
    "DropoutExt",
    "StandardNormal",
    "StandardLaplace",
    "UniformReal",
    "UniformInt",
    "UniformExt",
    "NormalExt",
    "Multinomial",
    "MultinomialExt",
    "RandomShuffle",
    "RandomNormal",
    "Randperm",
    "RandpermV2",
    "RandpermExt",
    "RandExt",
    "RandLikeExt",
    "Randn",
    "RandnLike",
    "RandInt",
    "RandIntLike",
    "Gamma",
    "RandomGamma",
    "Poisson",
    "RandomPoisson",
    "Bernoulli",
    "BernoulliExt",
    "TruncatedNormal",
    "ParameterizedTruncatedNormal",
    "RandomChoiceWithMask",
    "RandomCategorical",
    "LogUniformCandidateSampler",
    "UniformCandidateSampler",
    "RandomUniform",
    "RandomUniformInt",
    "Cauchy",
    "LogNormalReverse",
    "MultinomialWithReplacement",
    "NonDeterministicInts",
    "Uniform",
)


def refuse_random(what: str, proto: bytes, cells: Sequence[nn.Cell] = ()) -> None:
    """Raise ProgramError if a graph has stateful random operators, naming the `cells` that use them."""
    found = [name for name in STATEFUL if bytes([len(name)]) + name.encode() in proto]
    if found:
        users = [user for part in cells for user in _list_users(part, found)]
        names = ", ".join(found)
        if users:
            raise ProgramError(Reason.of("refused_random_in", what=what, found=names, cells=", ".join(users[:5])))
        raise ProgramError(Reason.of("refused_random", what=what, found=names))


def serialize_subgraphs(graph: nn.Cell, proto: bytes) -> bytes:
    """Return the last compilation with its branches and loop bodies, which its top-level `proto` omits.

    Empty without control flow, and for a graph that calls Python, which MindSpore cannot serialize.
    """
    if not summarize_graph(proto).has_branches:
        return b""
    return export_mindir(graph) or b""


def _list_users(network: nn.Cell, operators: Sequence[str]) -> Iterator[str]:
    """Yield the cells that hold one of the operators, or whose source calls it or its function."""
    names = "|".join(f"{name}|{re.sub(r'(?<=[a-z])(?=[A-Z])', '_', name).lower()}" for name in operators)
    for path, cell in network.cells_and_names():
        source = inspect.getsource(type(cell)) if type(cell).__module__ in sys.modules else ""
        held = {type(item).__name__ for item in get_primitives(cell).values()}
        if held & set(operators) or re.search(rf"\b({names})\(", source):
            yield f"{path or 'the network'} (a {type(cell).__name__})"


def refuse_shared(proto: bytes, shared: Collection[str]) -> None:
    """Raise ProgramError if a graph uses the shared RNG keys, whose sequence would depend on the partitioning."""
    if any(name in shared for name in summarize_graph(proto).parameters):
        raise ProgramError(Reason.of("refused_shared_draws"))


def refuse_hidden(what: str, proto: bytes, known: Collection[str]) -> None:
    """Raise ProgramError for graph parameters outside `known`, which a restart or rescale would reset."""
    hidden = [name for name in summarize_graph(proto).parameters if name not in known and not INPUT.fullmatch(name)]
    if hidden:
        raise ProgramError(Reason.of("refused_hidden", what=what, names=", ".join(hidden)))
