"""A copy-on-write view of all files for a process and its children. See docs/decisions/scripts.md.

The library needs glibc 2.17, and adds about 15 µs to an `open`. An overlayfs mount needs root or user namespaces, which
Docker and many Slurm clusters disable. Audit hooks miss native code, and Landlock or seccomp cannot be lifted when a
rank becomes the leader.

The view has these limits:

- A program outside the view does not see the start's private files, and the view may hide what it writes to a path that
  is not among its arguments. Muster does not stop it from removing or overwriting files by itself.
- Muster does not see a direct system call in a loaded library, or a change that another service makes on the script's
  request. The `safetensors` package renames its files with such a call, so the view wraps its writer, but not in a new
  Python process. C's `glob`, `scandir` and `nftw` list the real files, and a Unix socket needs a real folder.
- These paths are always real: devices, `/proc`, `/sys`, files and folders with unique names from `tempfile` or
  `mkstemp`, Muster's storage and cache, `~/.mindspore`, the caches of Hugging Face and ModelScope, and CANN's log and
  cache folders.
- A file that the start opens for writing or moves is copied, also if it is a large array in mode `r+`.
- The baseline is bounded. It omits installed software and folders of more than 1,000 entries, and has at most 10,000
  paths of each kind and 4 GiB of contents per leader. The leader keeps a file only before Python code changes it. A
  warning names a listed folder or a recorded file that a later run cannot see as it was.
- Only logs that the leader holds open or appends to from Python are cut. A file that the callbacks rewrite keeps its
  newer content until they write it again. The warning covers 1,000 paths, and omits the changes of other threads, child
  programs and native code.
- A repeated rename fails if its source folder has been created again.
- A private copy of a busy SQLite database may be inconsistent. A child program's deletions in a shared database are not
  checked.
"""
