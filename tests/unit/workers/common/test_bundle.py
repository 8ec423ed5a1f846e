"""Content addressing, extraction and validation of code bundles."""

import gc
import io
import os
import random
import stat
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.builders import write
from workers.common.jobfolder import bundle, packing
from workers.common.jobfolder.bundle import BundleError
from workers.common.storage.folder import FolderStorage


@pytest.fixture
def storage(tmp_path: Path) -> FolderStorage:
    return FolderStorage(tmp_path / "s")


def code(folder: Path) -> Path:
    return write(folder / "code", program="def build(ctx):\n    return 1\n", other="x = 1\n")


def archive(*members: tuple[str, str], mode: int = stat.S_IFREG | 0o644, method: int = zipfile.ZIP_DEFLATED) -> bytes:
    memory = io.BytesIO()
    with zipfile.ZipFile(memory, "w", method) as made:
        for name, text in members:
            info = zipfile.ZipInfo(name)
            info.external_attr = mode << 16
            info.compress_type = method
            made.writestr(info, text)
    return memory.getvalue()


def changed(data: bytes, at: bytes, offset: int, value: bytes) -> bytes:
    """Overwrite bytes at an offset from every occurrence of a signature."""
    made = bytearray(data)
    place = data.find(at)
    while place >= 0:
        made[place + offset : place + offset + len(value)] = value
        place = data.find(at, place + 1)
    return bytes(made)


def test_a_bundle_depends_on_content_alone(tmp_path: Path) -> None:
    folder = code(tmp_path)
    first = packing.pack(folder)
    os.utime(folder / "other.py", (1, 1))
    (folder / "__pycache__").mkdir()
    (folder / "__pycache__" / "x.pyc").write_bytes(b"1")
    assert packing.pack(folder) == first
    (folder / "other.py").write_text("x = 2\n")
    assert packing.pack(folder)[0] != first[0]


def test_a_bundle_is_unpacked_whole_and_verified(tmp_path: Path, storage: FolderStorage) -> None:
    folder = code(tmp_path)
    (folder / "数据 包").mkdir()
    (folder / "数据 包" / "词表.txt").write_text("一二三")
    digest, data = packing.pack(folder)
    storage.put(bundle.key(digest), data)
    target = bundle.unpack(storage, digest, tmp_path / "out")
    assert {path.name for path in target.iterdir()} == {"program.py", "other.py", "数据 包"}
    assert (target / "数据 包" / "词表.txt").read_text() == "一二三"
    assert {path.name for path in tmp_path.iterdir()} == {"code", "s", "out"}, "nothing but the bundle is left"
    storage.put(bundle.key("0" * 64), data)
    with pytest.raises(BundleError, match="checksum mismatch"):
        bundle.unpack(storage, "0" * 64, tmp_path / "out2")
    with pytest.raises(BundleError, match="not in the storage"):
        bundle.unpack(storage, "1" * 64, tmp_path / "out3")


def test_executable_bit_survives_unpacking(tmp_path: Path, storage: FolderStorage) -> None:
    (tmp_path / "code").mkdir()
    for name, mode in (("tool.sh", 0o755), ("train.py", 0o644)):
        (tmp_path / "code" / name).write_text("#!/bin/sh\n")
        (tmp_path / "code" / name).chmod(mode)
    digest, data = packing.pack(tmp_path / "code")
    storage.put(bundle.key(digest), data)
    made = bundle.unpack(storage, digest, tmp_path / "made")
    assert [os.access(made / name, os.X_OK) for name in ("tool.sh", "train.py")] == [True, False]


def test_kill_during_unpacking_leaves_no_partial_folder(
    tmp_path: Path, storage: FolderStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, data = packing.pack(code(tmp_path))
    storage.put(bundle.key(digest), data)

    class Killed(BaseException):
        pass

    def die(path: Path, content: bytes) -> int:
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_bytes", die)
        with pytest.raises(Killed):
            bundle.unpack(storage, digest, tmp_path / "out")
    assert len(list(bundle.unpack(storage, digest, tmp_path / "out").iterdir())) == 2


def test_concurrent_unpacking_shares_one_folder(
    tmp_path: Path, storage: FolderStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest, data = packing.pack(code(tmp_path))
    storage.put(bundle.key(digest), data)
    rename = Path.rename

    def late(made: Path, target: Path) -> Path:
        monkeypatch.setattr(Path, "rename", rename)
        bundle.unpack(storage, digest, target)
        return rename(made, target)

    monkeypatch.setattr(Path, "rename", late)
    assert len(list(bundle.unpack(storage, digest, tmp_path / "out").iterdir())) == 2
    assert {path.name for path in tmp_path.iterdir()} == {"code", "s", "out"}


def test_unsupported_files_are_refused_by_name(tmp_path: Path) -> None:
    folder = code(tmp_path)
    (folder / "secret").symlink_to("/etc/passwd")
    with pytest.raises(BundleError, match="secret is a link"):
        packing.pack(folder)
    (folder / "secret").unlink()
    os.mkfifo(folder / "pipe")
    with pytest.raises(BundleError, match="pipe is neither a file nor a folder"):
        packing.pack(folder)
    (folder / "pipe").unlink()
    for name in ("a\\b.py", "a\nb.py", os.fsdecode(b"\xff.py")):
        (folder / name).write_text("")
        with pytest.raises(BundleError, match=r"use plain relative names|rename it"):
            packing.pack(folder)
        (folder / name).unlink()
    with pytest.raises(BundleError, match="not a folder"):
        packing.pack(tmp_path / "nowhere")


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = code(tmp_path)

    def refuse(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)  # tests often run as root, which can read any file
    with pytest.raises(BundleError, match=r"other\.py cannot be read: Permission denied"):
        packing.pack(folder)


@pytest.mark.parametrize("name", ["../x.py", "/etc/x.py", "a/../../x.py", "a\\..\\x.py", "."])
def test_path_traversal_is_refused(name: str) -> None:
    with pytest.raises(BundleError, match="leaves the bundle's folder"):
        bundle.files(archive((name, "x")))


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"junk", "not a readable zip"),
        (b"", "not a readable zip"),
        (archive(("x.py", "x"), mode=stat.S_IFLNK | 0o777), "is a link"),
        (archive(("x.py", "x"), mode=stat.S_IFIFO | 0o777), "neither a file nor a folder"),
        (archive(("x.py", "x"), method=zipfile.ZIP_LZMA), "compressed by method 14"),
        (archive(("x.py", "x"), ("y.py", "y")).replace(b"y.py", b"x.py"), "'x.py' is in the archive twice"),
        (archive(("x.py", "x"), ("./x.py", "y")), "'x.py' is in the archive twice"),
        (archive(("x", "x"), ("x/y.py", "y")), "'x' is a file, and the folder of 'x/y.py'"),
        (archive(("x" * 256, "x")), "longer than 255 bytes"),
        (archive(("/".join(["x" * 200] * 6), "x")), "longer than 255 bytes, or 1024"),
        (archive(("a.py", "x")).replace(b"a.py", b"\0.py"), "control character"),
        (archive(("x.py", "print()"))[:-30], "not a readable zip"),
        (archive(("x.py", "train"), method=0).replace(b"train", b"trial"), "Bad CRC-32"),
        (changed(changed(archive(("x.py", "x")), b"PK\1\2", 8, b"\1"), b"PK\3\4", 6, b"\1"), "encrypted"),
        (changed(archive(("x.py", "x" * 99)), b"PK\1\2", 24, b"\x09\0\0\0"), "has 10 bytes but declares 9|Bad CRC-32"),
        (changed(archive(("词.py", "x")), "词".encode(), 0, b"\xff"), "not a readable zip"),
    ],
)
def test_archive_with_special_files_is_refused(data: bytes, words: str) -> None:
    with pytest.raises(BundleError, match=words):
        bundle.files(data)


def test_corrupt_archive_is_refused_without_a_crash(tmp_path: Path) -> None:
    whole = packing.pack(code(tmp_path))[1]
    random_ = random.Random(7)
    refused = 0
    for _ in range(3000):
        data = bytearray(whole)
        for _ in range(random_.randint(1, 4)):
            data[random_.randrange(len(data))] = random_.randrange(256)
        if random_.random() < 0.3:
            del data[random_.randrange(len(data)) :]
        try:
            bundle.check_program(bytes(data), "program:build")
        except BundleError:
            refused += 1
    assert refused > 1000


def test_a_program_must_be_in_its_bundle(tmp_path: Path) -> None:
    _, data = packing.pack(code(tmp_path))
    bundle.check_program(data, "program:build")
    for entry, words in (("program:train", "does not define"), ("main:build", "no module 'main'")):
        with pytest.raises(BundleError, match=words):
            bundle.check_program(data, entry)


@pytest.mark.parametrize(
    "source",
    [
        "build = print",
        "build: object = print",
        "from other import x as build",
        "from other import *",
        "try:\n    from fast import build\nexcept ImportError:\n    def build(ctx): pass\n",
        "if True:\n    class build: pass\n",
        "first, build = 1, print",
        "def __getattr__(name): return print",
    ],
)
def test_a_function_may_be_bound_in_any_way(source: str) -> None:
    bundle.check_program(archive(("p.py", source)), "p:build")


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("def build(:\n", "p.py line 1"),
        ("def other():\n    build = 1\n", "does not define 'build'"),
        ("build\n", "does not define 'build'"),
        ("x = '\0'\n", "p.py"),
        ("# coding: klingon\n", "p.py"),
        ("x = " + "-" * 100_000 + "1", "p.py"),
        ("x = " + "(" * 5000 + ")" * 5000, "p.py"),
        ("x" + ".x" * 100_000, "p.py"),
        ("#" * (1 << 20) + "\n", "at most 1048576"),
    ],
)
def test_invalid_entry_module_is_refused_with_its_location(source: str, words: str) -> None:
    with pytest.raises(BundleError, match=words):
        bundle.check_program(archive(("p.py", source)), "p:build")


def test_concurrent_submissions_are_checked_independently():
    bundles = [archive(("p.py", f"build = [[[[[{number}]]]]]\n" * 300)) for number in range(8)]
    gc.callbacks.append(lambda *_: time.sleep(1e-4))  # lets another thread run while a syntax tree is being built
    try:
        with ThreadPoolExecutor(4) as pool:
            checks = [pool.submit(bundle.check_program, data, "p:build") for data in bundles]
    finally:
        gc.callbacks.pop()
    assert [check.exception() for check in checks] == [None] * 8
