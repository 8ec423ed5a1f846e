"""Team secrets through REST, the SDK and the CLI. No response or output contains a value."""

import json

import pytest
from typer.testing import CliRunner

from api.cli import secrets as commands
from api.cli.shell import app
from api.client import Client
from api.sdk.secrets import MAX_SECRET_BYTES
from service.control.effects import work_of
from service.store.access.secret_key import KEY_FILE
from tests.support.builders import job, spec
from tests.support.messages import has_code

pytestmark = pytest.mark.slow
PATH = "/v1/teams/default/secrets"
VALUE = "QZXJ-KWVY"


def read_value(bench, name):
    state = job(spec=spec(secrets=[name]))
    return bench.backend.secrets.attach(work_of(state, 1, ""), state).secrets.get(name)


@pytest.fixture
def run(bench, monkeypatch):
    with Client("http://127.0.0.1", "unused") as client:
        client._http.close()
        client._http = bench.user
        monkeypatch.setattr(commands, "connect", lambda: client)
        yield lambda *words, stdin=None: CliRunner().invoke(app, ["secret", *words], input=stdin)


def test_cli_sets_lists_and_deletes(bench, run, tmp_path):
    (tmp_path / "key.pem").write_text(f"{VALUE}\nsecond line\n")
    results = [run("set", "KEY", stdin=f"{VALUE}\r\n"), run("set", "PEM", "--file", str(tmp_path / "key.pem"))]
    assert (read_value(bench, "KEY"), read_value(bench, "PEM")) == (VALUE, f"{VALUE}\nsecond line\n")
    results += [run("list"), run("delete", "PEM", "--team", "default"), run("list", "--json")]
    assert [(result.exit_code, VALUE in result.output) for result in results] == [(0, False)] * 5
    assert [(row["name"], row["updated_by"]) for row in json.loads(results[-1].output)] == [("KEY", "user")]


def test_cli_refuses_bad_input_without_repeating_it(bench, run):
    results = [run("set", *words, stdin="value") for words in (["KEY", VALUE], [f"KEY={VALUE}"], [VALUE])]
    results += [run("set", "KEY", stdin=data) for data in ("", VALUE * MAX_SECRET_BYTES, VALUE.encode() + b"\xff")]
    assert [result.exit_code for result in results] == [2, 2, 3, 3, 3, 3]
    assert not any(VALUE in result.output for result in results)
    assert bench.user.get(PATH).json() == {"items": []}


def test_validation_errors_do_not_repeat_the_value(bench):
    values = [f"{VALUE}\0", f"{VALUE}\ud800", VALUE * MAX_SECRET_BYTES, [VALUE]]
    bodies = [*({"value": value} for value in values), VALUE, {VALUE: 1}, {"value": "x", "other": VALUE}]
    sent = [("KEY", json.dumps(body)) for body in bodies] + [("KEY", f'{{"value": "{VALUE}')]
    for name, content in [*sent, (f"KEY={VALUE}", '{"value": "x"}'), ("PATH", '{"value": "x"}')]:
        response = bench.user.put(f"{PATH}/{name}", content=content, headers={"content-type": "application/json"})
        assert (response.status_code in (400, 422), VALUE in response.text) == (True, False), content[:50]


def test_unknown_teams_and_readers_are_refused(bench):
    assert bench.reader.put(f"{PATH}/KEY", json={"value": VALUE}).status_code == 403
    assert bench.user.delete(f"{PATH}/KEY").status_code == 404
    for client in (bench.user, bench.operator):
        assert client.put("/v1/teams/other/secrets/KEY", json={"value": VALUE}).status_code == 404
        assert client.get("/v1/teams/other/secrets").status_code == 404


def test_submission_checks_the_names(bench, tmp_path):
    bench.user.put(f"{PATH}/KEY", json={"value": VALUE})
    accepted = bench.submit(secrets="KEY, KEY")
    assert bench.user.get(f"/v1/jobs/{accepted.json()['id']}").json()["spec"]["secrets"] == ["KEY"]
    wrong = ["KEYS", f"KEY={VALUE}", {"KEY": VALUE}, [{"KEY": VALUE}], "LD_PRELOAD", [f"K{n}" for n in range(33)]]
    for fields in [*({"secrets": names} for names in wrong), {"secrets": "KEY", "environment": {"KEY": VALUE}}]:
        response = bench.submit(**fields)
        assert [error["field"] for error in response.json().get("errors", ())] == ["secrets"], fields
        assert VALUE not in response.text
    (tmp_path / KEY_FILE).unlink()
    assert has_code(bench.submit(secrets="KEY").json()["detail"], "secret_undecryptable")


def test_members_change_only_their_own_secrets_and_teams_do_not_share(bench):
    ann, bo, admin = (bench.member(*who) for who in (("ann", "vision"), ("bo", "vision"), ("cy", "vision", "admin")))
    path = "/v1/teams/vision/secrets/KEY"
    statuses = [client.put(path, json={"value": VALUE}).status_code for client in (ann, ann, bo, bench.user)]
    assert statuses == [200, 200, 403, 404]
    assert [bench.submit(by=client, secrets="KEY").status_code for client in (bo, bench.user)] == [201, 422]
    assert [client.delete(path).status_code for client in (bo, bench.user, admin)] == [403, 404, 204]
