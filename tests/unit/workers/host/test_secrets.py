"""Secrets on a node: masking, reserved names, snapshots and the installer's environment."""

import json
import os
from urllib.parse import quote

import msgspec
import pytest

from service.control.effects import work_of
from tests.support.builders import job
from tests.support.eventually import eventually
from tests.unit.workers.snapshot.test_snapshot import start
from workers.common.local_spec import LocalRefused, read_secrets, validate
from workers.common.messages.reason import Reason, kinds_in
from workers.common.spec.secret_names import find_name_problem
from workers.common.wire.protocol import Member, Plan, decode, encode
from workers.common.wire.reports import Failure, HostReport, RankReport, Record
from workers.host import output, rank_host
from workers.host.environment import ALLOWED, environment
from workers.host.output import MAX_LINE_CHARACTERS, TAIL_BYTES, Output
from workers.host.rank_host import RankHost
from workers.host.redactor import Redactor
from workers.rank.rank_main import failure_of
from workers.script.rank_environment import build_rank_variables
from workers.snapshot.secret_references import SECRET_REFERENCES

VALUE = "QZXJ-密钥-KWVY"
PEM = "-----BEGIN KEY-----\nQZXJQZXJ\nKWVYKWVY\n-----END KEY-----\n"
SPEC = {"program": "program:build", "shard_batch": 1, "steps": 1}


def leaks(text):
    return "QZXJ" in text or "KWVY" in text


@pytest.mark.parametrize("value", [VALUE, PEM, "QZXJ\\'\"/KWVY"])
@pytest.mark.parametrize("form", [str, repr, json.dumps, lambda v: repr(v.encode()), lambda v: quote(v, safe="")])
def test_common_encodings_are_masked(value, form):
    assert not leaks(Redactor([value]).mask_text(f"a {form(value)} b"))


def test_overlapping_values_and_url_passwords_are_masked():
    redactor = Redactor(["abcdef", "defghi", "https://me:p%40ssword@host/simple", "1"])
    assert redactor.mask_text("1 abcdefghi p@ssword host") == "1 **** **** host"


@pytest.mark.parametrize("value", [VALUE, PEM])
@pytest.mark.parametrize("before", [0, MAX_LINE_CHARACTERS - 5, 2 * MAX_LINE_CHARACTERS])
def test_a_value_split_across_reads_is_masked(tmp_path, value, before):
    path = tmp_path / "log"
    lines = []
    reader = Output(path, Redactor([value]))
    with path.open("wb", buffering=0) as file:
        file.write(b"." * before)
        for byte in f"{value}{'.' * 100}".encode():
            file.write(bytes([byte]))
            lines += reader.take()
    text = "".join([*lines, *reader.take(is_over=True)])
    assert (text.replace("****", ""), "****" in text) == ("." * (before + 100), True)


@pytest.mark.parametrize("shift", range(0, len(VALUE.encode()), 3))
def test_truncation_leaves_no_fragment(tmp_path, monkeypatch, shift):
    monkeypatch.setattr(output, "BACKLOG_BYTES", 500)
    monkeypatch.setattr(output, "READ_BYTES", 2500)
    redactor = Redactor([VALUE])
    flood = "." * shift + VALUE * TAIL_BYTES + "." * shift
    (tmp_path / "log").write_text(flood)
    reader = Output(tmp_path / "log", redactor)
    failure = redactor.mask_report(RankReport(failure=failure_of("user", flood, flood, 0))).failure
    limit = output.RateLimit(1, clock=lambda: 0)
    limit.charge(["x" * ((1 << 20) - 100)])
    lines = list(reader.take(limit, is_over=True))
    assert limit.marker in lines
    for text in (reader.tail(), *lines, failure.summary, failure.traceback):
        assert not leaks(text)


def test_messages_keep_their_codes_and_control_fields_stay_intact():
    redactor = Redactor([VALUE, "user", "failed", "loss"])
    why = Reason.of("heard_start_failed", why=VALUE)
    report = RankReport(state="failed", failure=Failure("user", why, VALUE, 1), notes=(why,), trouble=VALUE)
    masked = decode(RankReport, encode(redactor.mask_report(report)))
    assert not leaks(encode(masked).decode(errors="replace"))
    assert (masked.state, masked.failure.kind) == ("failed", "user")
    assert masked.failure.summary.parts == {"kind": "heard_start_failed", "values": {"why": "****"}}
    assert not leaks(repr(redactor.mask_record(Record("rerun", 1, 1, why, 0, why.parts))))
    assert redactor.mask_record(Record("metric", 1, 1, "loss", 0)).name == "loss"


@pytest.mark.parametrize(("code", "kind"), [("secret_missing", "user"), ("secret_key_unreadable", "storage")])
def test_host_reports_an_unavailable_secret(tmp_path, code, kind):
    work = msgspec.structs.replace(work_of(job(), 1, str(tmp_path)), secret_errors={"KEY": code})
    host = RankHost(encode(work), "n", str(tmp_path), ())
    failure = eventually(lambda: decode(HostReport, host.report(1, 1)).rank.failure)
    assert (failure.kind, code in kinds_in(failure.summary)) == (kind, True)


@pytest.mark.parametrize(("secrets", "token"), [({}, "node"), ({"HF_TOKEN": "job", "HF_ENDPOINT": "job"}, "job")])
def test_a_job_replaces_the_hub_token_but_not_the_endpoint(tmp_path, monkeypatch, secrets, token):
    monkeypatch.setenv("HF_TOKEN", "node")
    monkeypatch.setenv("HF_ENDPOINT", "node")
    monkeypatch.setattr(RankHost, "_run", lambda self, earlier: None)
    monkeypatch.setattr(rank_host, "unpack", lambda storage, digest, place: tmp_path)
    work = msgspec.structs.replace(work_of(job(), 1, str(tmp_path)), secrets=secrets)
    here, fork_server_variables, _ = RankHost(encode(work), "n", str(tmp_path), ())._localize_work(work)
    assert (here.hub.variables["HF_TOKEN"], here.hub.endpoint) == (token, "node")
    assert {name for name in fork_server_variables if name.startswith("HF_")} == {"HF_ENDPOINT", "HF_HUB_DISABLE_XET"}


def test_every_variable_that_muster_sets_is_reserved():
    plan = Plan("j1", 1, 1, (Member(0, 1, "127.0.0.1:1", 0, 1),), "", None)
    names = [*ALLOWED, *environment({}, {"PYTHONPATH": "src"}, "mark"), *build_rank_variables(plan, 0, "cpu", {})]
    assert [name for name in names if find_name_problem(name) is None] == []


def test_local_runs_read_secrets_from_the_environment(monkeypatch):
    monkeypatch.setenv("FIRST", VALUE)
    monkeypatch.delenv("SECOND", raising=False)
    assert read_secrets(validate(SPEC | {"secrets": "FIRST"})) == {"FIRST": VALUE}
    with pytest.raises(LocalRefused, match="SECOND"):
        read_secrets(validate(SPEC | {"secrets": "FIRST, SECOND"}))
    with pytest.raises(LocalRefused, match="FIRST"):
        validate(SPEC | {"secrets": "FIRST", "environment": {"FIRST": "x"}})


def test_a_snapshot_stores_names_and_restores_current_values(monkeypatch):
    setup = "import os; from os import environ; headers = []"
    step = "environ['STEP'] += '.'; headers.append('Bearer ' + environ['KEY']); return headers, environ['KEY']"

    def launch(value):
        monkeypatch.setenv("KEY", value)
        monkeypatch.setenv("STEP", "")
        SECRET_REFERENCES.register({"KEY": value})
        return start(setup, step)

    try:
        run_step, graph = launch(VALUE)
        run_step()
        data = graph.capture().data
        assert b"STEP" in data
        assert not leaks(data.decode(errors="replace"))
        run_step, graph = launch("rotated-value")
        graph.prepare(data)()
        assert (run_step(), os.environ["STEP"]) == ((["Bearer rotated-value"] * 2, "rotated-value"), "..")
    finally:
        SECRET_REFERENCES.register({})
