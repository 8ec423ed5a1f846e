"""Remedies are added to common MindSpore errors, and only where they apply."""

import numpy as np
import pytest

from tests.support.messages import has_code
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.loading.error_hints import of_build, of_graph
from workers.program import Program

WHOLE = [np.zeros(8, np.float32), np.zeros(8, np.int32)]


def advice(error: Exception, *files: str) -> str:
    """Return the hint for an error in `build`, given the files in the bundle."""
    return of_build(error, lambda name: name if name in files else "")


@pytest.mark.parametrize(
    "text",
    [
        "Only support jit_class instance, but got PythonObject(type: <class 'mindspore.graph.api._no_grad'>",
        "Type Join Failed: Abstract type AbstractTuple cannot join with AbstractAny.",
        "The object is not callable. Please check code.",
        "Input[0] must be a Primitive ValueNode, but get ValueNode<FuncGraph>",
    ],
)
def test_code_that_does_not_compile_suggests_eager_mode(text: str) -> None:
    assert has_code(of_graph(RuntimeError(text), WHOLE, 8), "advice_eager")


def test_communication_init_gets_a_hint() -> None:
    error = ProgramError("program:build raised RuntimeError: Maybe you call init() without using 'mpirun'")
    assert has_code(advice(error), "advice_init")


@pytest.mark.parametrize("text", ["program:build raised ProgramError: asset 'x' is not a file", "KeyError: 'metrics'"])
def test_self_explanatory_error_gets_no_hint(text: str) -> None:
    assert advice(ProgramError(text)) == ""
    assert of_graph(ValueError(text), WHOLE, 8) == ""


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(2, "No such file or directory", "data/train.npz"),
        FileNotFoundError("data/train.npz not found."),
        ValueError("The file data/train.npz does not exist or permission denied!"),
        ValueError("For 'load_checkpoint', the checkpoint file: data/train.npz does not exist, please check"),
        ValueError("The following patterns did not match any files: ['data/train.npz']."),
    ],
)
def test_bundled_file_gets_an_asset_hint(error: Exception) -> None:
    assert has_code(advice(error, "data/train.npz"), "advice_asset", call=r"ctx.asset\('data/train.npz'\)")
    assert advice(error) == "", "it is nowhere"


def test_hint_works_with_a_space_in_the_path() -> None:
    error = ValueError("For 'load_checkpoint', the checkpoint file: my data/train.npz does not exist, please check")
    assert has_code(advice(error, "my data/train.npz"), "advice_asset", call=r"ctx.asset\('my data/train.npz'\)")
    text = "Unsupported exception\n# 5 In file /home/a b/workers/program.py:143, 8~29\n  if name"
    assert has_code(of_graph(RuntimeError(text), WHOLE, 8), "advice_metric")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (
            {"loss_fn": 1},
            Reason.of("advice_takes", form="Program", what="loss_fn; did you mean loss?", names="network, optimizer,"),
        ),
        ({"train_dataset": 1}, "did you mean dataset?"),
        ({"validation": 1}, "did you mean evaluate=ctx.Evaluation(DATASET)?"),
        ({"eval_dataset": 1}, "did you mean evaluate=ctx.Evaluation(DATASET)?"),
        ({"colate": 1}, "did you mean collate?"),
        ({"epochs": 1}, Reason.of("advice_takes", form="Program", what="epochs.", names="network,")),
    ],
)
def test_unknown_program_argument_lists_the_valid_ones(given: dict[str, int], message: str) -> None:
    with pytest.raises(TypeError) as raised:
        Program(**given)  # type: ignore[arg-type]
    assert message in advice(raised.value)


def test_path_passed_instead_of_a_string_gets_a_hint() -> None:
    error = TypeError("Argument dataset_dir is not of type [<class 'str'>], but got <class 'pathlib.PosixPath'>.")
    assert "str(path)" in advice(error)


def test_loss_error_is_extracted_from_the_mindspore_message() -> None:
    text = "'Muster[refused_no_tensor who_loss f ]'\n\n------\n- C++ Call Stack"
    assert of_graph(TypeError(text), WHOLE, 8) == Reason.of("refused_no_tensor", who=Reason.of("who_loss", name="f"))


def test_int64_labels_get_a_hint() -> None:
    error = TypeError("For 'CrossEntropyLoss', the 'labels' should be Int32, but got 'mindspore.int64'.")
    assert has_code(of_graph(error, [np.zeros(8, np.float32), np.zeros(8, np.int64)], 8), "advice_labels")


def test_column_hint_is_given_only_for_type_errors() -> None:
    given = [np.zeros(8, np.int32), np.zeros(8, np.float64)]
    assert has_code(of_graph(TypeError("the input type must be same"), given, 8), "advice_wide", names=1)
    assert of_graph(ValueError("shapes {2, 8} and {3, 8} do not match"), given, 8) == ""
