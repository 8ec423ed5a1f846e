"""The self-test of MindSpore's private interfaces, on the installed release and with interfaces removed."""

import sys

import pytest

from tests.support.acceptance import run_doctor

pytestmark = pytest.mark.mindspore

BREAKAGE = """
import ctypes, sys

if "workers.compute.internals.selftest" in sys.orig_argv:
    import mindspore as ms

    del ms._c_expression._DispatchGuardStack, ms._c_expression.disable_multi_thread  # `dispatch` cannot be imported
    del ms.nn.optim.optimizer._ConvertToCell, ms.train.Model._train_process
    sys.modules["mindspore.dataset.transforms.py_transforms_util"] = None
    sys.modules["workers.compute.internals.deferral"] = None
    ms._c_expression.run_backward = lambda outputs, gradients, keeps, creates, leaves, **options: leaves
    load = ctypes.CDLL.__init__
    ctypes.CDLL.__init__ = lambda self, name, *args, **kwargs: load(
        self, None if "libnnacl" in str(name) else name, *args, **kwargs
    )
"""
BROKEN = {
    "mindspore.dataset.transforms.py_transforms_util.random_order": "transforms",
    "mindspore.nn.optim.optimizer._ConvertToCell": "learning_rate",
    "Parameter: lazy allocation": "deferred initialization",
    "run_backward, _unique_id and _sequence_nr: gradients": "execution: blocks",
    "_JitExecutor and its _graph_executor: compiled blocks": "execution: blocks",
    "mindspore._c_expression._DispatchGuardStack": "data-flow tracing",
    "mindspore.train.Model._train_process": "resuming a script",
}


def test_the_installed_release_has_every_interface(tmp_path):
    ended = run_doctor(tmp_path, "--device cpu --check internals")
    assert (ended.code, ended.list_checks("ok"), ended.list_checks("-")) == (0, ["python", "devices", "internals"], [])


def test_each_broken_interface_is_named_with_its_feature(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BREAKAGE)
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{tmp_path}:$PYTHONPATH" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    ended = run_doctor(tmp_path, f"--device cpu --check internals --python {python}")
    assert (ended.code, ended.list_checks("BAD")) == (1, [*BROKEN, "internals"]), ended.report
    assert [name for name, feature in BROKEN.items() if feature not in ended.rows[name][1]] == []
    assert ended.list_checks("-") == [
        "mindspore._c_expression.disable_multi_thread",
        "libnnacl: AdamFp32 in an audited release",
    ]
