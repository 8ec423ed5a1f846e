"""Compilation, selection and loading of the CPU kernels' libraries."""

import ctypes
import subprocess

import pytest

from service.control.health.failure import MISCONFIGURATIONS
from workers.common.error_text import format_traceback
from workers.common.errors import UnfitNode
from workers.common.messages.reason import kind_of
from workers.common.spec.coercion import check_variables
from workers.common.wire.devices import KERNEL_TARGET_VARIABLE, KERNEL_TARGETS
from workers.kernels import build, library

SOURCE = """
#include "offset.h"
#define EXPORT __attribute__((visibility("default")))
EXPORT float fused(float a, float b, float c) { return __builtin_fmaf(a, b, c) + OFFSET; }
EXPORT float unfused(float a, float b, float c) { return a * b + c; }
"""


@pytest.fixture
def sources(tmp_path, monkeypatch):
    """A folder of small sources that replaces the package's."""
    monkeypatch.setattr(build, "SOURCE_FOLDER", tmp_path)
    monkeypatch.setattr(build, "LIBRARY_FOLDER", tmp_path / "lib")
    monkeypatch.setattr(library, "load_library", library.load_library.__wrapped__)
    monkeypatch.delenv(KERNEL_TARGET_VARIABLE, raising=False)
    (tmp_path / "sums.c").write_text(SOURCE)
    (tmp_path / "offset.h").write_text("#define OFFSET 0\n")
    return tmp_path


def replace_cpu(monkeypatch, machine, missing=""):
    monkeypatch.setattr(library.platform, "machine", lambda: machine)
    monkeypatch.setattr(library, "read_cpu_features", lambda: {name: name != missing for name in library.X86_64_V4})


def find_refusal(function, *arguments):
    with pytest.raises(UnfitNode) as caught:
        function(*arguments)
    code = kind_of(caught.value.args[0])
    assert code in MISCONFIGURATIONS, "the controller would retry it"
    assert not format_traceback(caught.value, "/job")
    return code


def call(function, *arguments):
    function.restype = ctypes.c_float
    return function(*map(ctypes.c_float, arguments))


@pytest.mark.parametrize(
    ("machine", "missing", "expected"),
    [
        ("x86_64", "", ["avx512", "avx2", "x86_64"]),
        ("x86_64", "AVX512VL", ["avx2", "x86_64"]),
        ("x86_64", "FMA3", ["x86_64"]),
        ("aarch64", "", ["aarch64"]),
    ],
)
def test_a_target_needs_all_of_its_features(monkeypatch, machine, missing, expected):
    replace_cpu(monkeypatch, machine, missing)
    assert library.list_targets() == expected


def test_all_tables_use_the_same_names():
    selectable = [target for targets in library.REQUIRED_FEATURES.values() for target in targets]
    assert selectable == list(build.TARGETS) == list(KERNEL_TARGETS)
    assert set(library.X86_64_V4) <= set(library.read_cpu_features())


def test_the_variable_selects_a_target_that_the_cpu_can_run(monkeypatch):
    replace_cpu(monkeypatch, "x86_64", "AVX512F")
    monkeypatch.delenv(KERNEL_TARGET_VARIABLE, raising=False)
    assert library.select_target() == "avx2"
    monkeypatch.setenv(KERNEL_TARGET_VARIABLE, "x86_64")
    assert (library.select_target(), library.select_target("avx2")) == ("x86_64", "avx2")
    for target in ("avx512", "aarch64", "../avx2"):
        monkeypatch.setenv(KERNEL_TARGET_VARIABLE, target)
        assert find_refusal(library.select_target) == "kernel_target_unsupported"


def test_a_spec_can_name_only_a_known_target():
    assert check_variables({KERNEL_TARGET_VARIABLE: "avx2"}) == {KERNEL_TARGET_VARIABLE: "avx2"}
    with pytest.raises(ValueError, match="neon") as caught:
        check_variables({KERNEL_TARGET_VARIABLE: "neon"})
    assert kind_of(caught.value.args[0]) == "variable_kernel_target"


def test_every_target_fuses_exactly_and_only_on_request(sources):
    build.build_libraries(library.list_targets())
    for loaded in map(library.load_library, library.list_targets()):
        # The product lies midway between two floats. A sum in float64 would lose the addend that decides the rounding.
        assert call(loaded.fused, 1 + 2**-12, 1 + 2**-12, 2**-80) == 1 + 2**-11 + 2**-23
        assert call(loaded.unfused, 1 + 2**-12, 1 + 2**-12, -1) == 2**-11


def test_a_missing_stale_or_damaged_library_makes_the_node_unfit(sources, monkeypatch):
    target = library.select_target()
    path = build.locate_library(target)
    assert find_refusal(library.load_library) == "kernels_not_built"
    build.build_libraries([target])
    with monkeypatch.context() as patch:
        patch.setattr(build, "FLAGS", (*build.FLAGS, "-O3"))
        assert find_refusal(library.load_library) == "kernels_not_built"

    (sources / "offset.h").write_text("#define OFFSET nothing\n")
    with pytest.raises(subprocess.CalledProcessError):
        build.build_libraries([target])
    assert list(path.parent.iterdir()) == [path]
    assert find_refusal(library.load_library) == "kernels_not_built"

    path.write_text(build.compute_digest(target))
    assert find_refusal(library.load_library) == "kernels_not_loaded"
