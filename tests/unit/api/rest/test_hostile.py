"""Malformed and malicious requests get clear errors and have no side effects."""

import base64
import json
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event

from api.cli.render import log_line
from service.install.home import prepare
from service.settings import Settings, read_token
from tests.support.api.bench import Bench
from workers.common.jobfolder import bundle

UNFOLDING = "a: &a [x, x]\n" + "".join(f"b{n}: &b{n} [*a, *a]\n" for n in range(9))
DEEP: Any = []
for _ in range(300):
    DEEP = [DEEP]


@pytest.mark.parametrize(
    "body",
    [{"yaml": UNFOLDING}, {"yaml": 'a: "\\uD800"'}, {"yaml": "a: " + "x" * (1 << 20)}, {"spec": {"a": DEEP}}],
    ids=["aliases", "surrogate", "huge", "nested"],
)
def test_yaml_that_cannot_be_a_spec_is_refused(bench: Bench, body: dict[str, Any]) -> None:
    answer = bench.user.post("/v1/yaml", json=body)
    assert answer.status_code == 422, answer.text


def test_malformed_cursors_are_rejected(bench: Bench) -> None:
    def get_page(position: Any) -> Any:
        return bench.user.get(
            "/v1/jobs", params={"cursor": base64.urlsafe_b64encode(json.dumps(position).encode()).decode()}
        )

    overflow = "0001-01-01T00:00:00+23:59"
    for position in ({}, ["name", "a", "x"], *(["-created", value, "x"] for value in (overflow, "soon", 1))):
        response = get_page(position)
        assert (response.status_code, response.json()["errors"][0]["field"]) == (422, "cursor")
    # Cursors are not signed, so a well-formed one is a valid position.
    bench.submit()
    assert [len(get_page(["-created", day, "x"]).json()["jobs"]) for day in ("1999-01-01", "2999-01-01")] == [0, 1]


def test_all_label_filters_apply(bench: Bench) -> None:
    bench.submit(labels={"team": "a"})

    def found(*labels: str) -> int:
        return len(bench.user.get("/v1/jobs", params={"label": labels}).json()["jobs"])

    assert found("team=a") == 1
    assert found("team=b", "team=a") == 0
    assert bench.user.get("/v1/jobs", params={"label": 'a"b=1'}).status_code == 422


def test_nul_in_url_is_rejected_without_a_database_query(bench: Bench) -> None:
    queries = []
    for engine in (bench.engine, bench.bulk_engine):
        event.listen(engine, "before_cursor_execute", lambda *arguments: queries.append(arguments[2]))
    for path in ("/v1/jobs/%00", "/v1/jobs?text=%00", "/v1/jobs/x/logs?search=%00"):
        answer = bench.user.get(path)
        assert (answer.status_code, "NUL" in answer.json()["detail"]) == (400, True)
    assert not queries
    bench.user.get("/v1/jobs?text=a")
    assert queries


def test_overlong_file_name_is_not_found(bench: Bench) -> None:
    assert bench.client(None).get("/static/" + "a" * 300).status_code == 404


def test_lists_leave_out_params(bench: Bench) -> None:
    job = bench.submit(params={"table": [1, 2]}).json()["id"]
    assert "params" not in bench.user.get("/v1/jobs").json()["jobs"][0]["spec"]
    assert bench.user.get(f"/v1/jobs/{job}").json()["spec"]["params"] == {"table": [1, 2]}


def test_one_export_runs_at_a_time(bench: Bench) -> None:
    job = bench.submit().json()["id"]
    with bench.app.state.backend.exporting:
        answer = bench.user.get(f"/v1/jobs/{job}/export")
    assert (answer.status_code, "another export" in answer.json()["detail"]) == (503, True)
    assert bench.user.get(f"/v1/jobs/{job}/export").status_code == 200


def test_retried_submission_is_not_revalidated_and_leaves_no_files(bench: Bench) -> None:
    first = bench.submit().json()["id"]
    bench.save(first)
    made = bench.submit(key="k", start_from={"job": first})
    assert made.status_code == 201, made.text
    for name in bench.storage.list(f"jobs/{first}"):
        bench.storage.delete(name)
    again = bench.submit(key="k", start_from={"job": first})
    assert (again.status_code, again.json()["id"]) == (200, made.json()["id"])
    other = bench.submit(key="k", steps=99)
    assert other.status_code == 409
    assert {name.split("/")[1] for name in bench.storage.list("jobs")} == {made.json()["id"]}


@pytest.mark.slow
def test_huge_zip_directory_is_refused_before_it_is_read() -> None:
    memory = BytesIO()
    with zipfile.ZipFile(memory, "w") as archive:
        for number in range(60_000):
            archive.writestr(f"{number}", b"")
    with pytest.raises(bundle.BundleError, match="more than 2000 files"):
        bundle.files(memory.getvalue())


def test_control_characters_in_rank_output_are_escaped() -> None:
    row = {"rank": 0, "at": "2026-01-01T00:00:00Z", "generation": 1, "text": "\x1b]52;c;ZXZpbA==\x07 done"}
    assert log_line(row).endswith("�]52;c;ZXZpbA==� done")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\x1b[1;31mred\x1b[0m \x1b[38;2;1;2;3mtrue\x1b[m \x1b[38:5:9mred\x1b(B\x1b[m", "red true red"),
        ("\x1b[?25l\x1b[2K50%\x1b[A\x1b[6n", "50%"),
        ("\x1b]8;id=1;file:///train.py\x1b\\train.py\x1b]8;;\x07", "train.py"),
        ("\x1b\x1b[0m[2J \x9b2J \x1bc \x1b[31", "�[2J �2J �c �[31"),
    ],
)
def test_colors_and_cursor_movements_in_rank_output_are_stripped(text: str, shown: str) -> None:
    assert log_line({"rank": 0, "at": "2026-01-01T00:00:00Z", "generation": 1, "text": text}).endswith(f"1/0  {shown}")


def test_empty_token_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "operator.token").touch()
    with pytest.raises(ValueError, match="is empty"):
        read_token(tmp_path, "operator")
    prepare(Settings(home=tmp_path))
    assert len(read_token(tmp_path, "operator")) == 64
    assert (tmp_path / "operator.token").stat().st_mode & 0o077 == 0
