"""A self-test of MindSpore's private interfaces, which names what a release broke and the feature that needs it.

`python -m workers.compute.internals.selftest` prints findings for `muster doctor --device`. Everything is imported by
name when it is probed, so one missing interface hides no other. The probes patch the process that runs them.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from pkgutil import resolve_name
from typing import Any

from workers.common import entry_points
from workers.common.wire.findings import END, Finding, parse_findings, write_end, write_finding

FAST_FORWARD = "fast-forwarding a script's own loop"
MODEL_RESUME = "resuming a script's Model.train"


@dataclass(frozen=True, slots=True)
class Feature:
    """A feature of Muster, and the interfaces that it needs."""

    name: str
    names: Mapping[str, str] = field(default_factory=dict)
    """Attributes that must exist, by their owner within `mindspore`: a module, or `module:Class` for an instance."""
    probes: Mapping[str, str] = field(default_factory=dict)
    """By interface, a `module:function` and its arguments. It returns whether the interface behaves."""
    is_required: bool = True
    """False if jobs run without it, with the same results or in another numeric class."""


FEATURES = (
    Feature(
        "identical results on any number of cores",
        probes={
            "libmindspore: std::thread::hardware_concurrency": (
                "workers.compute.internals.thread_pools:rebind_core_count libmindspore"
            ),
            "libdnnl: get_max_threads_to_use": "workers.compute.internals.thread_pools:rebind_core_count libdnnl",
        },
    ),
    Feature(
        "building and compiling a program",
        {
            ".context": "_get_mode",
            ".nn:Cell": "_cells _params _buffers _primitives _forward_pre_hook _forward_hook",
            ".nn.cell": "_cell_graph_executor.compile _cell_graph_executor._get_func_graph_proto",
            ".ops.function.random_func": "_set_prim_op_user_data",
            ".train.anf_ir_pb2": "ModelProto",
        },
        {
            "graph._parse or _extends.parse: convert_object_map, and MindIR export": (
                "workers.compute.internals.compiler:probe_export"
            )
        },
    ),
    Feature("the conformance check", {".nn:Cell": "has_bprop _backward_hook _backward_pre_hook"}),
    Feature("falling back from a fused kernel", {".nn.cell": "_pynative_executor.clear_res"}),
    Feature(
        "pipelines over HCCL", {".runtime.stream": "synchronize_", ".hal.stream": "synchronize_"}, is_required=False
    ),
    Feature(
        "diagnosing accelerators",
        {
            "._c_expression": "MSContext.load_plugin_error MSContext.get_ascend_soc_version",
        },
    ),
    Feature(
        "seeding mindspore.dataset transforms",
        {
            ".dataset.core.config": "_config.set_seed",
            ".dataset.transforms.transforms": "TensorOperation Implementation.PY Compose._execute_py",
            ".dataset.transforms.py_transforms_util": "random_order",
        },
    ),
    Feature("chaining mindspore.dataset transforms", {"._c_dataengine": "Execute.UpdateOperation Tensor.as_array"}),
    Feature("the samplers of mindspore.dataset", {"._c_dataengine": "GeneratorOp.GetMappedIndex"}),
    Feature(
        "optimizer sharding and the learning_rate metric",
        {
            ".nn.optim.optimizer": "_IteratorLearningRate _ConvertToCell Optimizer._parameters_base_check",
            ".ops.operations.other_ops": "Load",
            ".train.mind_ir_pb2": "ModelProto AttributeProto",
        },
    ),
    Feature(
        "deferred initialization of weights",
        {
            "": "Tensor._data_ptr Parameter._get_base_class Parameter._get_parameter_new_args",
        },
        {"Parameter: lazy allocation": "workers.compute.internals.deferral:probe_deferral"},
    ),
    Feature(
        "refusing random operators in uncompiled code",
        {
            "": "ops.primitive._run_op Generator._step",
        },
        {"_run_op: operator calls": "workers.compute.internals.runtime:probe_refusal"},
    ),
    Feature(
        "`execution: blocks` and `eager`",
        {
            "": "_Function _no_grad Tensor._requires_grad Tensor._grad_node Tensor._version Tensor._update_data",
            "._c_expression": "run_backward TensorPy.data TensorPy.untyped_storage amp.get_curr_amp_strategy",
            ".common.recompute": "_RecomputeCell recompute_without_reentrant",
            ".graph._parse.resources": "parse_augassign_object_map parse_object_map",
            ".graph.api": "_JitExecutor _pynative_executor.grad_jit _pynative_executor.check_run",
            ".nn:Cell": """_call_custom_bprop _recompute_cell _has_config_recompute _dynamic_shape_inputs _params_list
            _is_check_and_refresh _lazy_forward_pre_hook _lazy_forward_hook _lazy_backward_pre_hook
            _lazy_backward_hook _shard_fn""",
        },
        {
            "run_backward, _unique_id and _sequence_nr: gradients": (
                "workers.compute.internals.autograd:probe_gradients"
            ),
            "_JitExecutor and its _graph_executor: compiled blocks": "workers.compute.internals.autograd:probe_graph",
            "get_parse_method_of_class: repeated calls of a cell with bprop": (
                "workers.compute.internals.autograd:probe_parser"
            ),
        },
    ),
    Feature(
        "data-flow tracing in blocks and eager mode",
        {
            "": "MsDispatchMode Tensor._set_user_data Tensor._get_user_data Tensor._item Tensor._tolist",
            "._c_expression": "_DispatchGuardStack",
            ".ops.auto_generate": "Contiguous",
            ".ops.auto_generate.pyboost_inner_prim": "concat_impl meshgrid_impl stack_ext_impl",
        },
        {"_DispatchGuardStack: operator dispatch": "workers.compute.internals.dispatch:probe_dispatch"},
    ),
    Feature(
        "starting a script",
        {
            "._c_expression": "set_cluster_exit_with_exception",
            ".context": "_Context.setters _Context.set_device_target _Context.set_device_id",
            ".communication.management": "init_cluster init_hccl _get_local_rank_helper",
            ".train.callback._checkpoint": "_cur_dir",
        },
    ),
    Feature(
        FAST_FORWARD,
        {
            "": "Tensor._item",
            ".ops.composite.base": "_Grad",
            ".common": "jit_trace._jit_trace_begin",
            ".common.seed": "_KERNEL_SEED",
            ".dataset.engine.iterators": "_transform_md_to_tensor",
            ".nn:Cell": "_init_flag _is_check_and_refresh _params",
        },
        {
            "Cell, _Grad and Tensor: calls and reads; Iterator: _col_names and _Iterator__ori_dataset": (
                "workers.compute.internals.interception:probe_interception"
            )
        },
    ),
    Feature(
        MODEL_RESUME,
        {
            ".train:Model": """_train_process _train_dataset_sink_process _exec_preprocess _network _optimizer _loss_fn
            _train_network _eval_network _loss_scale_manager _metric_fns _backbone_is_train""",
            ".train.callback": "_InternalCallbackParam",
            ".train.callback:_CallbackManager": "_callbacks",
            ".train:ModelCheckpoint": "_prefix _directory",
            ".nn.cell": "_pynative_executor.grad_flag _pynative_executor.set_grad_flag",
            ".dataset:Dataset": "_global_step",
            ".common.seed": "_KERNEL_SEED",
            "._c_expression": "GraphExecutor_.get_instance GraphExecutor_.get_params GraphExecutor_.has_compiled",
        },
        {
            "_JitExecutor or _MindsporeFunctionExecutor, and its _create_time: jit calls": (
                "workers.compute.internals.graph_cache:probe_lookup"
            )
        },
    ),
    Feature(
        "elastic scripts",
        {
            ".communication.management": """_get_rank_helper _get_size_helper _get_local_size_helper _check_hccl
            _check_parallel_envs _set_elegant_exit_handle _create_group_helper finalize_hccl""",
            ".parallel._auto_parallel_context": """_set_auto_parallel_context_func_map
            _get_auto_parallel_context_func_map""",
            ".train:Model": """_current_epoch_num _current_step_num _check_network_mode _eval_during_train _get_metrics
            _train _amp_level""",
            ".train.callback": "_CallbackManager",
            ".dataset.engine.iterators": "ITERATORS_LIST",
            ".nn.cell": "_pynative_executor.sync",
            ".train.model": "_StepSync _FrameworkProfilerCallback",
            ".train.serialization": """_convert_save_obj_to_param_list _wait_async_thread_save_ckpt
            _wait_async_process_save_ckpt""",
            ".train:RunContext": "_stop_requested",
            ".train.summary": "_writer_pool._pack_data _writer_pool.WriterPool._writers _writer_pool.WriterPool._write",
        },
        {
            "SummaryCollector: _first_step, _has_saved_graph, _has_saved_custom_data, _tensor_collect_range and "
            "_model_params_file_map": "workers.compute.internals.summaries:probe_collector",
            "the iterators of mindspore.dataset: _Iterator__index": "workers.compute.internals.iterators:probe_count",
        },
    ),
    Feature(
        "the fast rendezvous of scripts",
        {".communication.management": "_init_cluster_with_store"},
        {
            "TCPStore: an audited release": "workers.compute.internals.communication:supports_store",
        },
        is_required=False,
    ),
    Feature(
        "avoiding an abort after a failed compilation",
        probes={
            "libmindspore_frontend: ClearThreadLocal and ClearContext": (
                "workers.compute.internals.branch_threads:can_join_threads"
            )
        },
        is_required=False,
    ),
    Feature(
        "reporting the errors of an elastic script's data pipelines",
        probes={"_c_dataengine: gMyTask": "workers.compute.internals.dataset_threads:can_share_task"},
        is_required=False,
    ),
    Feature(
        "resuming the seeded operators of compiled graphs",
        probes={
            "libmindspore_ops_cpu: GetSeed and SetKernelMod": (
                "workers.compute.internals.seeded_kernels:can_reach_kernels"
            )
        },
        is_required=False,
    ),
    Feature("transfers through HCCL", {"": "Tensor.data_ptr runtime.Stream.device_stream"}, is_required=False),
    Feature("compilation progress", {"._c_expression": "GraphExecutor_.compile"}, is_required=False),
    Feature(
        "single-threaded operator dispatch",
        {"._c_expression": "disable_multi_thread"},
        {
            "libdnnl: activate_threadpool": "workers.compute.internals.thread_pools:run_kernels_inline",
        },
        is_required=False,
    ),
    Feature(
        "measuring activation memory on CPUs",
        probes={
            "libmindspore_cpu: CPUMemoryPool in an audited release": (
                "workers.compute.internals.memory_pool:probe_pool"
            ),
        },
        is_required=False,
    ),
    Feature(
        "aligned tensors on CPUs",
        probes={"libmindspore_cpu: malloc in an audited release": "workers.compute.internals.memory_pool:align_pool"},
        is_required=False,
    ),
    Feature(
        "the fix for leaked scalar arguments",
        probes={
            "libmindspore_core: SetDevicePtrDeleter in an audited release": (
                "workers.compute.internals.scalar_leak:patch_scalar_leak"
            ),
        },
        is_required=False,
    ),
    Feature(
        "ctx.GroupedLinear's faster CPU kernel",
        probes={
            "libdnnl: the matmul primitive in an audited release": (
                "workers.compute.internals.matmul_kernel:probe_primitive"
            )
        },
        is_required=False,
    ),
    Feature(
        "`convolutions: optimized`",
        probes={
            "libmindspore_ops_cpu: oneDNN's primitives in an audited release": (
                "workers.compute.internals.convolutions:install_hook"
            )
        },
        is_required=False,
    ),
    Feature("faster repeated calls of a graph", {".nn.cell": "_DEFAULT_JIT_CONFIG"}, is_required=False),
    Feature(
        "ctx.AdamW's faster CPU kernel",
        probes={"libnnacl: AdamFp32 in an audited release": "workers.compute.internals.adam_kernel:load_kernel"},
        is_required=False,
    ),
)
ARGUMENTS: Mapping[str, Callable[[], list[Any]]] = {
    "Model": lambda: [resolve_name("mindspore.nn:Cell")()],
    "_CallbackManager": lambda: [[]],
    "RunContext": lambda: [{}],
}
"""The arguments of the classes that need some."""


def check_feature(feature: Feature) -> Iterator[Finding]:
    """Yield a finding for each missing interface, or if none is missing, for each that misbehaves."""
    names = {
        f"mindspore{owner.replace(':', '.')}.{name}": partial(_look_up, owner, name)
        for owner, listed in feature.names.items()
        for name in listed.split()
    }
    probes = {interface: partial(_call_probe, *call.split()) for interface, call in feature.probes.items()}
    problems = [*_find_problems(names)] or _find_problems(probes)
    for interface, problem in problems:
        if feature.is_required:
            yield interface, False, f"{problem}; needed for {feature.name}"
        else:
            yield interface, None, f"{problem}; jobs run without {feature.name}"


def _find_problems(probes: Mapping[str, Callable[[], bool]]) -> Iterator[tuple[str, str]]:
    for interface, probe in probes.items():
        try:
            if not probe():
                yield interface, "absent or changed"
        except Exception as error:  # noqa: BLE001 - any failure is a finding
            yield interface, " ".join(f"{type(error).__name__}: {error.__cause__ or error}".split())[:200]


def _look_up(owner: str, name: str) -> bool:
    module, _, kind = owner.partition(":")
    target = resolve_name(f"mindspore{module}:{kind}")
    if kind:  # the attribute belongs to an instance
        arguments = ARGUMENTS[kind]() if kind in ARGUMENTS else []
        target = target(*arguments)
    attrgetter(name)(target)
    return True


def _call_probe(function: str, *arguments: str) -> bool:
    return bool(resolve_name(function)(*arguments))


def find_broken(*features: str) -> dict[str, str]:
    """Probe required features in a new process. Return an interface that fails for each feature that has one."""
    command = [sys.executable, "-m", entry_points.INTERNALS_CHECK.module, *features]
    output = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout
    if END not in output.splitlines():
        return dict.fromkeys(features, entry_points.INTERNALS_CHECK.module)
    return {name: found for found, _, text in parse_findings(output) for name in features if text.endswith(name)}


def main() -> None:
    """Print the findings of the features on the command line, or else of all, probed on the CPU."""
    resolve_name("mindspore:set_device")("CPU")
    for feature in FEATURES:
        if sys.argv[1:] and feature.name not in sys.argv[1:]:
            continue
        for finding in check_feature(feature):
            write_finding(*finding)
    write_end()


if __name__ == "__main__":
    main()
