"""Cross-compilation of the kernels into one shared library per CPU target, with the Clang of the `ziglang` package.

`python -P workers/kernels/build.py [TARGET...]` builds the libraries that are missing or out of date. The Makefile, the
wheel's build hook and the Dockerfile run it before Muster is installed, so it imports only the standard library. It
also builds the libraries of the file overlay and of the convolution hook.
"""

import argparse
import hashlib
import importlib.util
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SOURCE_FOLDER = Path(__file__).with_name("csrc")
LIBRARY_FOLDER = Path(__file__).with_name("lib")
FLAGS = (
    "-O2",
    "-Wall",
    "-Werror",
    "-fPIC",
    "-ffreestanding",
    # Otherwise the compiler fuses products and sums only on targets with FMA, and their results differ.
    "-ffp-contract=off",
    "-fno-math-errno",
    "-fno-stack-protector",
    "-fvisibility=hidden",
)
"""The options that determine the generated code. GCC accepts them too."""
# memcpy, memset and fmaf come from the process's C library. Zig's own fmaf rounds twice, and its memcpy is slower.
LINK_FLAGS = ("-g0", "-shared", "-nostdlib", "-rtlib=none")
# NumPy does not report these scalar extensions, so library.py could not check them.
UNDETECTED = "-bmi-bmi2-lzcnt-movbe"
TARGETS = {
    "avx512": ("-target", "x86_64-linux-gnu", f"-mcpu=x86_64_v4{UNDETECTED}", "-mprefer-vector-width=512"),
    "avx2": ("-target", "x86_64-linux-gnu", f"-mcpu=x86_64_v3{UNDETECTED}"),
    "x86_64": ("-target", "x86_64-linux-gnu", "-mcpu=x86_64"),
    "aarch64": ("-target", "aarch64-linux-gnu", "-mcpu=generic"),
}
"""Each target's options, fastest first within an architecture."""
OVERLAY_SOURCE_FOLDER = Path(__file__).parents[1] / "overlay" / "csrc"
OVERLAY_FLAGS = ("-O2", "-Wall", "-Werror", "-fPIC", "-fvisibility=hidden", "-g0", "-shared", "-ldl")
OVERLAY_TARGETS = {f"overlay-{name}": ("-target", f"{name}-linux-gnu.2.17") for name in ("x86_64", "aarch64")}
"""The library of workers/overlay. It links against the oldest glibc that has both architectures."""
CONVOLUTION_SOURCE_FOLDER = Path(__file__).with_name("hooks")
CONVOLUTION_TARGET = "convolution-x86_64"
"""The library of workers/compute/internals/convolutions.py. It does no arithmetic, and is built like the overlay's."""
ALL_TARGETS = (*TARGETS, *OVERLAY_TARGETS, CONVOLUTION_TARGET)


def list_sources(folder: Path | None = None) -> list[Path]:
    """Return the C files to compile, by default those of the kernels."""
    return sorted((folder or SOURCE_FOLDER).glob("*.c"))


def _describe_target(target: str) -> tuple[Path, tuple[tuple[str, ...], ...]]:
    """Return a target's source folder, and its groups of options."""
    if target in OVERLAY_TARGETS:
        return OVERLAY_SOURCE_FOLDER, (OVERLAY_FLAGS, OVERLAY_TARGETS[target])
    if target == CONVOLUTION_TARGET:
        return CONVOLUTION_SOURCE_FOLDER, (OVERLAY_FLAGS, OVERLAY_TARGETS["overlay-x86_64"])
    return SOURCE_FOLDER, (FLAGS, LINK_FLAGS, TARGETS[target])


def locate_library(target: str) -> Path:
    """Return the path of a target's library."""
    return LIBRARY_FOLDER / f"{target}.so"


def compute_digest(target: str) -> str:
    """Return the SHA-256 of the sources, the headers and the target's options."""
    folder, options = _describe_target(target)
    files = [(path.name, path.read_bytes()) for path in sorted(folder.glob("*.[ch]"))]
    return hashlib.sha256(repr((*options, files)).encode()).hexdigest()


def is_current(target: str) -> bool:
    """Return whether a target's library exists and contains the digest of the current sources."""
    path = locate_library(target)
    return path.is_file() and compute_digest(target).encode() in path.read_bytes()


def compile_library(target: str) -> None:
    """Compile a target's library, and replace the old file atomically, because running ranks may have mapped it."""
    path = locate_library(target)
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as scratch:
        stamp = Path(scratch, "source_digest.c")
        stamp.write_text(f'__attribute__((visibility("default"))) const char digest[] = "{compute_digest(target)}";\n')
        output = Path(scratch, path.name)
        folder, options = _describe_target(target)
        compiler = [sys.executable, "-m", "ziglang", "cc", *(option for group in options for option in group)]
        # Zig's default cache is in the home folder, which may be read-only.
        caches = dict.fromkeys(("ZIG_GLOBAL_CACHE_DIR", "ZIG_LOCAL_CACHE_DIR"), str(Path(scratch, "cache").resolve()))
        subprocess.run([*compiler, *list_sources(folder), stamp, "-o", output], env=os.environ | caches, check=True)
        output.replace(path)


def build_libraries(targets: Sequence[str] = ALL_TARGETS) -> None:
    """Compile the libraries that are missing or out of date, in parallel."""
    stale = [target for target in targets if not is_current(target)]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(compile_library, stale))


def main() -> int:
    """Build or check the targets on the command line."""
    parser = argparse.ArgumentParser(description="Build the CPU kernels.")
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"any of {', '.join(ALL_TARGETS)}; by default all")
    parser.add_argument("--check", action="store_true", help="build nothing, and exit with 1 if a library needs it")
    arguments = parser.parse_args()
    targets = arguments.targets or list(ALL_TARGETS)
    if unknown := [target for target in targets if target not in ALL_TARGETS]:
        parser.error(f"unknown target {unknown[0]}; choose from {', '.join(ALL_TARGETS)}")
    if all(map(is_current, targets)):
        return 0
    if arguments.check:
        return 1
    if not importlib.util.find_spec("ziglang"):
        sys.exit("the ziglang package is not installed; run make runtime, which installs it for the build")
    try:
        build_libraries(targets)
    except subprocess.CalledProcessError as error:
        return error.returncode  # the compiler has printed the cause
    return 0


if __name__ == "__main__":
    sys.exit(main())
