"""Requirements installed by the real uv from a loopback index. Tiny packages stand in for Muster's own."""

import hashlib
import os
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.servers.package_index import PASSWORD, build_wheel, serve_index
from workers.host import interpreters
from workers.host.packages import pip_config
from workers.host.packages.installer import InstallInterrupted, UnfitPython

pytestmark = pytest.mark.slow
OWN = [
    ("mindspore", "2.10", "protobuf>=7", "numpy"),
    ("protobuf", "7"),
    ("numpy", "1.26"),
    ("msgspec", "1"),
    ("psutil", "1"),
    ("xxhash", "1"),
]


@pytest.fixture
def index(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    with serve_index(tmp_path / "index") as index:
        monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("PIP_INDEX_URL", index.url)
        monkeypatch.setenv("PIP_RETRIES", "0")
        monkeypatch.setenv("UV_NO_CACHE", "1")
        index.publish("tool", "1")
        yield index


@pytest.fixture
def install(tmp_path, monkeypatch, index):
    for name, version, *requires in OWN:
        with zipfile.ZipFile(build_wheel(tmp_path / "own", name, version, *requires)) as wheel:
            wheel.extractall(tmp_path / "own")
        (tmp_path / f"own/{name}-{version}.dist-info/INSTALLER").write_text("pip\n")

    def install(text, node="a", job="j1", secrets=None, **variables):
        (tmp_path / "r.txt").write_text(text)
        work = SimpleNamespace(python="r.txt", storage=str(tmp_path / "storage"), job=job, code="")
        work.environment = variables
        work.secrets = secrets or {}
        with monkeypatch.context() as patch:
            patch.setattr(sys, "path", [str(tmp_path / "own"), *sys.path])
            return interpreters.job_interpreter(work, tmp_path, tmp_path / node)

    return install


def versions(python, *names):
    script = f"for name in {names}: print(__import__(name).VERSION)"
    return subprocess.check_output([python, "-Ic", script], text=True).split()


@pytest.mark.parametrize("source", ["pip.conf", "job", "file", "include"])
def test_index_is_taken_from_each_source(install, index, tmp_path, monkeypatch, source):
    monkeypatch.setenv("PIP_INDEX_URL", "" if source == "pip.conf" else f"{index.url}empty")
    (tmp_path / "pip.conf").write_text(f"[install]\nindex-url = {index.url}\nfind-links = /no/such/folder\n")
    (tmp_path / "base.txt").write_text(f"-i {index.url.replace(PASSWORD, '${TOKEN}')} --trusted-host 127.0.0.1")
    line, variables = {
        "pip.conf": ("", {"PIP_CONFIG_FILE": "pip.conf"}),
        "job": ("", {"PIP_INDEX_URL": index.url}),
        "file": (f"--index-url={index.url}", {}),
        "include": ("-r base.txt", {"TOKEN": PASSWORD}),
    }[source]
    assert versions(install(f"{line}\ntool", **variables), "tool", "mindspore") == ["1", "2.10"]


def test_offline_wheels_need_not_include_mindspore(install, index, tmp_path):
    index.error = 500
    build_wheel(tmp_path / "my wheels", "tool", "5", "mindspore")
    assert versions(install("--no-index -f 'my wheels'\ntool"), "tool", "mindspore") == ["5", "2.10"]


def test_extra_index_and_constraints_behave_as_in_pip(install, index, tmp_path):
    for version in "23":
        index.publish("tool", version)
    build_wheel(index.folder / "extra/tool", "tool", "0.1")
    (tmp_path / "limits.txt").write_text("tool<3")
    python = install("tool", PIP_EXTRA_INDEX_URL=f"{index.url}extra", PIP_CONSTRAINT="limits.txt")
    assert versions(python, "tool") == ["2"]


def test_mindspore_is_replaced_only_on_request(install, index):
    index.publish("protobuf", "3")
    index.publish("mindspore", "2.7", "protobuf")
    index.publish("zoo", "1", "mindspore<2.8")
    with pytest.raises(UnfitPython, match=r"mindspore.* depends on protobuf>=7"):
        install("protobuf==3")
    assert versions(install("zoo\nprotobuf==3"), "mindspore", "protobuf") == ["2.7", "3"]


def test_numpy_2_is_installed_only_on_request(install, index):
    index.publish("numpy", "2.0")
    index.publish("tool", "2", "numpy>=2")
    assert versions(install("tool"), "tool", "numpy") == ["1", "1.26"]
    assert versions(install("tool==2", job="j2"), "tool", "numpy") == ["2", "2.0"]


def test_all_nodes_install_the_locked_versions(install, index, tmp_path):
    install("tool")
    index.publish("tool", "2")
    assert versions(install("tool", node="b", job="j2"), "tool") == ["2"]
    assert versions(install("tool", node="b"), "tool", "mindspore") == ["1", "2.10"]
    next(index.folder.glob("tool/tool-1-*")).unlink()
    with pytest.raises(UnfitPython, match="tool==1"):
        install("tool", node="c")


def test_node_that_loses_the_race_adopts_the_stored_lock(install, index, monkeypatch):
    ensure = interpreters.ensure_environment

    def overtaken(*arguments):
        monkeypatch.setattr(interpreters, "ensure_environment", ensure)
        install("tool", node="faster")
        index.publish("tool", "2")
        return ensure(*arguments)

    monkeypatch.setattr(interpreters, "ensure_environment", overtaken)
    assert versions(install("tool"), "tool") == ["1"]


@pytest.mark.system
def test_git_branch_is_locked_to_its_commit(install, tmp_path):
    repository = tmp_path / "repository"
    git = ["git", "-C", repository, "-c", "user.name=t", "-c", "user.email=t@example.org"]
    for node in "ab":
        wheel = build_wheel(repository, "tool", "1", source=f"VERSION = {node!r}").name
        (repository / "pyproject.toml").write_text('[build-system]\nrequires=[]\nbuild-backend="b"\nbackend-path=["."]')
        (repository / "b.py").write_text(
            f"import shutil\ndef build_wheel(to, *_): shutil.copy({wheel!r}, to); return {wheel!r}"
        )
        for words in ("init -b main", "add .", "commit -m change"):
            subprocess.run([*git, *words.split()], check=True, capture_output=True)
        assert versions(install(f"tool @ git+{repository.as_uri()}@main", node=node), "tool") == ["a"]


def test_environment_of_an_earlier_release_becomes_the_lock(install, index):
    python = install("tool")
    (Path(python).parents[1] / "ready").write_text("")
    index.publish("tool", "2")
    assert install("tool", job="paused") == python
    assert versions(install("tool", node="b", job="paused"), "tool") == ["1"]


def test_hashes_are_verified_with_a_lock_too(install, index):
    text = f"tool==2 \\\n  --hash=sha256:{hashlib.sha256(index.publish('tool', '2').read_bytes()).hexdigest()}"
    install(text)
    build_wheel(index.folder / "tool", "tool", "2", source="# changed")
    with pytest.raises(UnfitPython, match="Hash mismatch"):
        install(text, node="b")


@pytest.mark.parametrize("line", ["tool=1.2", "tool>9", "toool", "./nothing-here", "-r nothing.txt", "--indx"])
def test_mistake_is_permanent_and_named(install, line):
    with pytest.raises(UnfitPython, match=line.split()[-1].removeprefix("./")):
        install(line)


@pytest.mark.parametrize(("status", "kind"), [(503, InstallInterrupted), (429, InstallInterrupted), (401, UnfitPython)])
def test_index_errors_are_classified_and_not_cached(install, index, status, kind):
    index.error = status
    with pytest.raises(kind, match="credentials" if status == 401 else str(status)):
        install("tool")
    index.error = None
    assert versions(install("tool"), "tool") == ["1"]


def test_unreachable_index_is_transient(install, index):
    index.shutdown()
    index.server_close()
    with pytest.raises(InstallInterrupted):
        install("tool")


@pytest.mark.parametrize("line", ["tool @@ URL", "tool @ URL${TOKEN}/tool-1-py3-none-any.whl?key=hunter4"])
def test_errors_contain_no_credentials(install, index, line):
    with pytest.raises(UnfitPython, match=r"127\.0\.0\.1") as raised:
        install(line.replace("URL", index.url), TOKEN="hunter3")
    assert "hunter" not in str(raised.value)


def test_setup_installs_from_the_configured_index(index, tmp_path):
    digest = hashlib.sha256(index.publish("tool", "2").read_bytes()).hexdigest()
    (tmp_path / "lock.txt").write_text(f"tool==2 --hash=sha256:{digest}")
    options = ["--python", sys.executable, "--target", tmp_path / "site", "--require-hashes", tmp_path / "lock.txt"]
    subprocess.run([sys.executable, "-P", pip_config.__file__, *options], check=True)
    assert (tmp_path / "site/tool.py").exists()


def test_secrets_reach_the_installer_and_are_not_stored(install, index, tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_INDEX_URL", f"{index.url}empty")
    wheel = index.publish("direct", "1")
    direct = f"direct @ {index.url.replace(PASSWORD, '${TOKEN}')}direct/{wheel.name}"
    python = install(f"tool\n{direct}", secrets={"PIP_INDEX_URL": index.url, "TOKEN": PASSWORD})
    assert versions(python, "tool", "direct") == ["1", "1"]
    files = [path for folder in ("a", "storage") for path in (tmp_path / folder).rglob("*") if not path.is_symlink()]
    assert [path for path in files if path.is_file() and PASSWORD.encode() in path.read_bytes()] == []


def test_build_scripts_do_not_inherit_the_services_credentials(install, tmp_path, monkeypatch):
    dropped = ["RAY_AUTH_TOKEN_PATH", "MUSTER_TOKEN", "PGPASSWORD", "MLFLOW_TRACKING_PASSWORD", "AWS_SECRET_ACCESS_KEY"]
    kept = ["CFLAGS", "PG_CONFIG", "AWS_REGION", "HF_HUB_CACHE", "MIRROR_TOKEN"]
    for name in (*dropped, *kept, "HF_TOKEN"):
        monkeypatch.setenv(name, "node")
    monkeypatch.setenv("DATABASE", "postgresql+psycopg://me:word@127.0.0.1/muster")
    wheel = build_wheel(tmp_path / "built", "library", "1")
    (tmp_path / "library").mkdir()
    (tmp_path / "library/pyproject.toml").write_text(
        "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']"
    )
    (tmp_path / "library/backend.py").write_text(
        "import os, shutil\ndef build_wheel(folder, *_, **__):\n"
        f"    print(*os.environ, file=open({str(tmp_path / 'seen')!r}, 'w'), flush=True)\n"
        f"    return os.path.basename(shutil.copy({str(wheel)!r}, folder))"
    )
    install("./library", secrets={"OWN": "job"})
    seen = set((tmp_path / "seen").read_text().split())
    assert seen & {*dropped, *kept, "HF_TOKEN", "DATABASE", "OWN"} == {*kept, "OWN"}
