"""Feature negotiation between controllers and hosts of different releases."""

from dataclasses import replace

import msgspec
import pytest

from service.control.state.features import find_missing_support
from service.control.state.observation import Reporting, Seen
from tests.support.builders import job, report, spec
from workers.common.messages.reason import Reason, kind_of
from workers.common.spec.model import JobSpec
from workers.common.wire.features import Feature, decode_host_report, encode_host_report
from workers.common.wire.reports import Failure

FLAGS = {"f36d8d5": [], "6bc8056": ["can_prepare", "knows_grids", "can_profile"]}
FLAGS["bac0e278"] = [*FLAGS["6bc8056"], "knows_secrets", "knows_devices", "knows_relaxed", "knows_one_bit", "knows_s3"]
DATA = {"data": {"a": "0" * 64}}
TWO_STAGES = {"layout": {"stages": 2}, "ranks": {"initial": 2, "min": 2, "max": 2}}


def observe(release, **seen):
    """Return what the controller sees of a host of a release, before its rank has reported."""
    fields = {"host": 1, "seq": 1, "node": "a", "term": 0, "generation": 0, "rank": {}, "exit": None, "pending": 0}
    sent = msgspec.msgpack.encode(fields | dict.fromkeys(FLAGS[release], True))
    return Seen({1: Reporting(decode_host_report(sent))}, **seen)


@pytest.mark.parametrize(
    ("fields", "release", "code"),
    [
        (TWO_STAGES, "f36d8d5", "knows_no_layouts"),
        (TWO_STAGES, "6bc8056", None),
        (DATA, "6bc8056", "node_too_old"),
        ({"execution": "blocks"}, "6bc8056", "node_too_old"),
        ({"early_stopping": {"patience": 2}}, "6bc8056", "node_too_old"),
        ({"secrets": ["KEY"]}, "6bc8056", "secrets_node_too_old"),
        ({"determinism": "relaxed"}, "6bc8056", "relaxed_node_too_old"),
        ({"compress": {"gradients": "1bit"}}, "6bc8056", "one_bit_node_too_old"),
        ({"resources": {"gpu": 1}}, "6bc8056", "device_node_too_old"),
        ({"resources": {"npu": 1}}, "6bc8056", None),
        ({}, "f36d8d5", None),
    ],
)
def test_a_host_is_refused_only_for_a_feature_that_its_release_lacks(fields, release, code):
    state = job(spec=spec(**fields))
    why = find_missing_support(state, observe(release), 1)
    assert (why and kind_of(why)) == code
    assert find_missing_support(state, observe("bac0e278", is_storage_remote=True), 1) is None


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"eval_on_start": True}, "evaluation_node_too_old"),
        ({"epochs": 1.5, "steps": None}, "epochs_node_too_old"),
        ({"shuffle": False}, "shuffle_node_too_old"),
        ({"shards": 64, "accumulation_group_size": 2}, "argument_node_too_old"),
        ({"convolutions": "optimized"}, "argument_node_too_old"),
    ],
)
def test_a_host_of_release_0_2_0_is_refused_for_later_fields(fields, code):
    assert kind_of(find_missing_support(job(spec=spec(**fields)), observe("bac0e278"), 1)) == code


@pytest.mark.parametrize(
    ("function", "name", "is_new"),
    [
        ("Context.pretrained", "adapter", True),
        ("Context.text_dataset", "rename_columns", True),
        ("Context.records", "skip_bad_records", True),
        ("Evaluation.__init__", "collate", True),
        ("Context.text_dataset", "lenght", False),
        ("load_model", "adapter", False),
    ],
)
def test_a_host_of_release_0_3_0_is_named_if_its_ctx_lacks_an_argument(function, name, is_new):
    error = f"{function}() got an unexpected keyword argument '{name}'"
    failure = Failure("user", Reason.of("refused_raised", entry="program:build", type="TypeError", why=error), "", 0)
    state = job(spec=spec(params={name: "x"}))
    old = set(Feature) - {Feature.CONTEXT_ARGUMENTS}

    def explain(**changes):
        return find_missing_support(state, Seen({1: report(1, **changes)}), 1)

    expected = Reason.of("argument_node_too_old", name=name) if is_new else None
    assert explain(features=old, failure=failure) == expected
    assert (explain(features=old), explain(failure=failure)) == (None, None)


def test_a_host_of_release_0_4_0_is_named_if_it_lacks_metrics_or_the_moving_average():
    def explain(form, name, features):
        error = f"{form}.__init__() got an unexpected keyword argument '{name}'"
        failure = Failure("user", Reason.of("refused_raised", entry="a:b", type="TypeError", why=error), "", 0)
        return find_missing_support(job(), Seen({1: report(1, features=features, failure=failure)}), 1)

    old = set(Feature) - {Feature.METRICS_AND_EMA}
    for form, name in [("Evaluation", "metrics"), ("Program", "ema_decay")]:
        assert explain(form, name, old) == Reason.of("argument_node_too_old", name=name)
        assert explain(form, name, set(Feature)) is None
    assert explain("Program", "metrics", old) is None, "no release has this argument"


def test_a_host_of_release_0_4_0_is_named_if_it_lacks_validation_files():
    error = "Context.mixture() got an unexpected keyword argument 'validation'"
    failure = Failure("user", Reason.of("refused_raised", entry="a:b", type="TypeError", why=error), "", 0)
    seen = Seen({1: report(1, features=set(Feature) - {Feature.PRETRAINING_OPTIONS}, failure=failure)})
    assert find_missing_support(job(), seen, 1) == Reason.of("argument_node_too_old", name="validation")


def test_a_host_of_release_0_4_0_is_named_if_it_lacks_the_z_loss():
    def explain(features):
        error = "Context.VocabCrossEntropy() got an unexpected keyword argument 'z_loss'"
        failure = Failure("user", Reason.of("refused_raised", entry="a:b", type="TypeError", why=error), "", 0)
        return find_missing_support(job(), Seen({1: report(1, features=features, failure=failure)}), 1)

    assert explain(set(Feature) - {Feature.PRETRAINING_OPTIONS}) == Reason.of("argument_node_too_old", name="z_loss")
    assert explain(set(Feature)) is None


@pytest.mark.parametrize(
    ("summary", "code"),
    [
        ("/data/train.bin has no train.idx beside it; copy that file too", "token_format_node_too_old"),
        ("/data has no .bin, .idx or .npy files, only a.ds, a.ds.index; convert text", "token_format_node_too_old"),
        ("/data has no .bin, .idx or .npy files, only a.jsonl; rename raw ones, such as datatrove's .ds", ""),
    ],
)
def test_a_host_of_release_0_4_0_is_named_if_it_cannot_read_the_token_files(summary, code):
    def explain(features):
        seen = Seen({1: report(1, features=features, failure=Failure("user", summary, "", 0))})
        return kind_of(find_missing_support(job(), seen, 1) or "")

    assert (explain(set(Feature) - {Feature.PRETRAINING_OPTIONS}), explain(set(Feature))) == (code, "")


def test_a_host_of_release_0_4_0_is_named_if_it_lacks_the_cooldown_floor():
    failure = Failure(
        "user", "TypeError: Context.lr_schedule() got an unexpected keyword argument 'cooldown_floor'", "", 0
    )
    seen = Seen({1: report(1, features=set(Feature) - {Feature.PRETRAINING_OPTIONS}, failure=failure)})
    assert find_missing_support(job(), seen, 1) == Reason.of("argument_node_too_old", name="cooldown_floor")


def test_a_host_of_release_0_5_0_is_named_if_it_lacks_the_system_prompt():
    failure = Failure("user", "TypeError: Context.text_dataset() got an unexpected keyword argument 'system'", "", 0)
    seen = Seen({1: report(1, features=set(Feature) - {Feature.CHAT_SETTINGS}, failure=failure)})
    assert find_missing_support(job(), seen, 1) == Reason.of("argument_node_too_old", name="system")


def test_a_host_of_release_0_5_0_is_named_if_it_lacks_the_layout_of_the_key_value_cache():
    summary = "TypeError: Context._select_decoding() got an unexpected keyword argument 'cache_layout'"
    seen = Seen({1: report(1, features=set(Feature) - {Feature.CACHE_LAYOUT}, failure=Failure("user", summary, "", 0))})
    assert find_missing_support(job(), seen, 1) == Reason.of("argument_node_too_old", name="cache_layout")


def test_a_host_of_release_0_5_0_is_named_if_it_lacks_stacked_experts():
    failure = Failure("user", "AttributeError: 'Context' object has no attribute '_bind_stack'", "", 0)
    seen = Seen({1: report(1, features=set(Feature) - {Feature.STACKED_EXPERTS}, failure=failure)})
    assert find_missing_support(job(), seen, 1) == Reason.of("argument_node_too_old", name="params.stack_experts")


def test_a_host_of_release_0_3_0_gets_no_pretraining_job():
    old = set(Feature) - {Feature.PRETRAINING}

    def explain(params, **changes):
        state = job(spec=spec(program="program:build", params=params))
        return kind_of(find_missing_support(state, Seen({1: report(1, **changes)}), 1) or "")

    params = {"objective": "pretrain", "sources": {"web": "/web"}}
    assert (explain(params, features=old), explain(params)) == ("pretrain_node_too_old", "")
    assert explain({"objective": "pretrain"}, features=old) == "", "another program"
    error = "'Context' object has no attribute 'token_dataset'"
    failure = Failure("user", Reason.of("refused_raised", entry="a:b", type="AttributeError", why=error), "", 0)
    assert explain({}, features=old, failure=failure) == "argument_node_too_old"


@pytest.mark.parametrize(
    ("params", "fields", "code"),
    [
        ({"model": "m", "data": "/d", "kernels": 1}, {}, "kernels_node_too_old"),
        ({"config": {}, "sources": {}, "kernels": 1}, {}, "kernels_node_too_old"),
        ({"model": "m", "data": "/d", "kernels": 0}, {}, ""),
        ({"model": "m", "data": "/d"}, {}, ""),
        ({"model": "m", "data": "/d", "kernels": 1}, {"resources": {"npu": 1}}, ""),
        ({"model": "m", "data": "/d", "kernels": 1}, {"precision": {"compute": "fp16"}}, ""),
        ({"kernels": 64}, {}, ""),  # another program
    ],
)
def test_a_host_of_release_0_5_0_gets_no_job_that_needs_the_cpu_kernels(params, fields, code):
    def explain(features):
        state = job(spec=spec(params=params, execution="blocks", **fields))
        return kind_of(find_missing_support(state, Seen({1: report(1, features=features)}), 1) or "")

    assert (explain(set(Feature) - {Feature.CPU_KERNELS}), explain(set(Feature))) == (code, "")


@pytest.mark.parametrize(
    ("compute", "npu", "code"), [("bf16", 0, "bf16_node_too_old"), ("bf16", 1, ""), ("fp32", 0, "")]
)
def test_a_host_of_release_0_6_0_gets_no_job_in_bf16_on_cpus(compute, npu, code):
    fields = {"execution": "blocks", "precision": {"compute": compute}, "resources": {"npu": npu}}
    state = job(spec=spec(params={"model": "m", "data": "/d", "kernels": 1}, **fields))
    seen = Seen({1: report(1, features=set(Feature) - {Feature.BF16_CPU_KERNELS})})
    assert kind_of(find_missing_support(state, seen, 1) or "") == code


@pytest.mark.parametrize(
    ("params", "code"),
    [
        ({"model": "m", "data": "/d", "padding_free": True}, "padding_free_node_too_old"),
        ({"model": "m", "data": "/d", "pack_length": 4096}, "padding_free_node_too_old"),
        ({"model": "m", "data": "/d", "padding_free": False}, ""),
        ({"padding_free": True}, ""),  # another program
    ],
)
def test_a_host_of_release_0_5_0_gets_no_job_with_filled_micro_batches(params, code):
    seen = Seen({1: report(1, features=set(Feature) - {Feature.FILLED_MICRO_BATCHES})})
    assert kind_of(find_missing_support(job(spec=spec(params=params)), seen, 1) or "") == code


def test_a_script_does_not_run_without_its_data():
    script = JobSpec.model_validate({"name": "s", "bundle": spec().bundle, "script": ["train.py"], **DATA})
    assert kind_of(find_missing_support(job(spec=script), observe("6bc8056"), 1)) == "node_too_old"


def test_a_gpu_job_that_began_on_the_cpu_needs_no_device_support():
    began = replace(job(spec=spec(resources={"gpu": 1})), numeric_class={"device": "CPU Intel(R) Xeon(R)"})
    assert find_missing_support(began, observe("6bc8056"), 1) is None


def test_a_report_keeps_unknown_features_and_message_codes():
    failure = Failure("user", Reason.of("rank_gone"), "", 0)
    sent = report(1, features={Feature.S3, "of_a_later_release"}, failure=failure).report
    received = decode_host_report(encode_host_report(sent))
    assert received == sent
    assert kind_of(received.rank.failure.summary) == "rank_gone"


def test_a_controller_of_0_2_0_finds_its_flags():
    sent = report(1, features=set(Feature) - {Feature.STANDBY}).report
    fields = msgspec.msgpack.decode(encode_host_report(sent))
    assert [flag for flag in FLAGS["bac0e278"] if not fields[flag]] == ["can_prepare"]
