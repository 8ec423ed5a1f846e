"""Builds the emulator's library, under the name of each CANN library that MindSpore loads.

The entry points of the kernels follow from their declarations. Every other function that the plugin names fails.
"""

import fcntl
import hashlib
import importlib.util
import re
import subprocess
from functools import cache
from pathlib import Path

from tests.cann.declarations import load_kernels

SOURCE = Path(__file__).resolve().parents[2]
OUTPUT = SOURCE / ".tools/cann"
RUNTIME = Path(__file__).with_name("runtime")
LIBRARY = "libascendcl.so"
ALIASES = (
    *("acl_op_compiler", "acl_tdt_channel", "ascend_hal", "c_sec", "ge_runner", "graph", "hccl", "msprofiler"),
    *("nnopbase", "opapi", "platform", "profapi", "runtime"),
)
PLUGIN_FILES = (
    "plugin/libmindspore_ascend.so.2",
    "plugin/libmindspore_ops_ascend.so",
    "plugin/ascend/libmindspore_graph_ir.so",
    "plugin/ascend/libmindspore_ascend_res_manager.so",
    "plugin/ascend/libd_collective.so",
    "plugin/ascend/ms_kernels_symmetric_memory/shmem/shmem/lib/libshmem.so",
    "libmindspore_ge_backend.so",
)
HCCL_HEADER = "include/mindspore/ccsrc/plugin/ascend/res_manager/hccl_adapter/plugin/hccl_plugin.h"
LINKED = re.compile(r"_ZNK?2ge|acl|Hccl|rt[A-Z]|hal[A-Z]")
LOADED = re.compile(rb"(acl(?:nn|rt|op|mdl|tdt|prof|sys)?[A-Z][A-Za-z0-9]+)\0")
"""The names that the plugin passes to `dlsym`."""
UNLISTED = {"HcclSetConfig", "InitHugeMemThreadLocal", "UnInitHugeMemThreadLocal", "ReleaseHugeMem"}
"""Loaded names without CANN's prefixes."""
WITHOUT_EFFECT = re.compile(
    r"""acl(nn)?(Init|Finalize) | aclrtResetDevice | aclrtDestroyContext | aclrtSetExceptionInfoCallback
    # Settings of timeouts, overflow and the compiler. Emulated kernels have one behavior.
    | aclrtSet(OpExecuteTimeOut|DeviceSatMode)
    | aclSetCompileopt | aclopSetCompileFlag | aclSetTensorDescName | HcclSetConfig
    | aclrtAllocator(Set\w+ToDesc|Register|Unregister|DestroyDesc) | acltdtStopChannel
    # A pool for the host memory of aclnn's first phase.
    | (Un)?InitHugeMemThreadLocal | ReleaseHugeMem
    # The graph library's record of an operator's prototype, which only whole-graph execution reads.
    | _ZN2ge\d+(GEInitialize|GEFinalize|InferShapeFuncRegister|OperatorCreatorRegister).*
    | _ZN2ge8Operator\d+\w*Register.*""",
    re.VERBOSE,
)
PROLOGUE = """\
int plan_aclnn(const char *, const char *, void *, void *, ...);
int launch_aclnn(const char *, void *, long, void *, void *);
int refuse_call(const char *);
void abort_call(const char *);
"""
# MindSpore is built with the old string ABI.
RUNTIME_FLAGS = "-std=c++20", "-O1", "-Wall", "-Werror", "-D_GLIBCXX_USE_CXX11_ABI=0", "-fvisibility=hidden"


@cache
def build():
    """Bring the libraries up to date, and return their folder."""
    unit = _join_runtime()
    output = OUTPUT / hashlib.sha256(unit.encode()).hexdigest()[:12]  # worktrees may share OUTPUT
    folder = output / "lib64"
    folder.mkdir(parents=True, exist_ok=True)
    with (output / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        runtime, is_runtime_new = _compile(output / "runtime.cpp", unit, ["g++", f"-I{RUNTIME}", *RUNTIME_FLAGS])
        entries, are_entries_new = _compile(output / "entries.c", _write_entries(runtime), ["gcc", "-O0"])
        if is_runtime_new or are_entries_new or not (folder / LIBRARY).exists():
            # Running processes keep the old file. One that is starting may load both, and fail with "no device is set".
            (folder / LIBRARY).unlink(missing_ok=True)
            subprocess.run(["g++", "-shared", "-o", folder / LIBRARY, runtime, entries], check=True)
        for alias in (folder / f"lib{name}.so" for name in ALIASES):
            if not alias.is_symlink():
                alias.symlink_to(LIBRARY)
    return folder


def _compile(source, text, command):
    """Return the object file for a generated source, and whether it had to be compiled."""
    output = source.with_suffix(".o")
    if output.exists() and source.read_text() == text:
        return output, False
    output.unlink(missing_ok=True)
    source.write_text(text)
    subprocess.run([*command, "-fPIC", "-c", source, "-o", output], check=True)
    return output, True


def _join_runtime():
    """Return one translation unit, so that the standard headers are parsed once."""
    files = sorted(RUNTIME.iterdir())
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    return f"// {digest}\n" + "".join(f'#include "{file.name}"\n' for file in files if file.suffix == ".cpp")


def _write_entries(runtime):
    kernels = [kernel for kernel in load_kernels().values() if not kernel.is_compiled]
    defined = _list_symbols("--defined-only", runtime)
    defined |= {kernel.name + phase for kernel in kernels for phase in ("", "GetWorkspaceSize")}
    others = sorted((_list_plugin_calls() | _list_hccl_calls() | UNLISTED) - defined)
    return PROLOGUE + "".join([*map(_write_kernel_entries, kernels), *map(_write_stub, others)])


def _write_kernel_entries(kernel):
    kinds = list(kernel.parameters.values())
    parameters = "".join(f"{kind.c_type} a{index}, " for index, kind in enumerate(kinds))
    arguments = "".join(f", a{index}" for index in range(len(kinds)))
    signature = "".join(kind.letter for kind in kinds)
    return (
        f"int {kernel.name}GetWorkspaceSize({parameters}void *size, void *executor) {{\n"
        f'  return plan_aclnn("{kernel.name}", "{signature}", size, executor{arguments});\n}}\n'
        f"int {kernel.name}(void *workspace, long size, void *executor, void *stream) {{\n"
        f'  return launch_aclnn("{kernel.name}", workspace, size, executor, stream);\n}}\n'
    )


def _write_stub(name):
    if WITHOUT_EFFECT.fullmatch(name):
        return f"long {name}(void) {{ return 0; }}\n"
    if name.startswith("_Z"):
        return f'void {name}(void) {{ abort_call("{name}"); }}\n'
    return f'int {name}(void) {{ return refuse_call("{name}"); }}\n'


def _list_symbols(*arguments):
    return {line.split()[-1] for line in subprocess.check_output(["nm", *arguments], text=True).splitlines()}


def _get_mindspore_folder():
    return Path(importlib.util.find_spec("mindspore").origin).parent


def _list_hccl_calls():
    return set(re.findall(r"ORIGIN_METHOD\((\w+)", (_get_mindspore_folder() / HCCL_HEADER).read_text()))


def _list_plugin_calls():
    """Return the functions of CANN that MindSpore's plugin links to or loads. The search takes seconds, once."""
    files = [_get_mindspore_folder() / "lib" / name for name in PLUGIN_FILES]
    saved = OUTPUT / f"calls-{sum(file.stat().st_size for file in files)}.txt"
    if not saved.exists():
        names = set()
        for file in files:
            names |= set(filter(LINKED.match, _list_symbols("-Du", file)))
            names |= {name.decode() for name in LOADED.findall(file.read_bytes())}
        kernels = {name.removesuffix("GetWorkspaceSize") for name in names if name.startswith("aclnn")}
        saved.write_text("\n".join(names | kernels | {f"{name}GetWorkspaceSize" for name in kernels}))
    return set(saved.read_text().split())


if __name__ == "__main__":
    print(build())  # noqa: T201
