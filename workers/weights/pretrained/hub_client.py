"""The download process: `python hub_client.py NAME REVISION [FILE...]` lists a repository, or downloads its files.

huggingface_hub reads its configuration from the environment on import, and keeps threads and buffers, so it runs
outside the rank. A dataset's NAME is datasets/OWNER/NAME. The result is one line of JSON.
This file imports nothing from Muster.
"""

import json
import sys
from typing import Any

from huggingface_hub import constants, errors, hf_hub_download, repo_info

ERROR_CODES = (
    (errors.GatedRepoError, "hub_gated"),
    (errors.RevisionNotFoundError, "hub_no_revision"),
    ((errors.RepositoryNotFoundError, errors.DisabledRepoError), "hub_no_model"),
)


def identify(name: str) -> dict[str, Any]:
    """Return the library's arguments for a repository. A model's name has at most one slash."""
    is_dataset = name.count("/") == 2
    return {"repo_id": name.partition("/")[2], "repo_type": "dataset"} if is_dataset else {"repo_id": name}


def list_repository(name: str, revision: str) -> dict[str, Any]:
    """Return the commit of a revision and its file sizes in bytes. A mirror may omit the sizes."""
    info: Any = repo_info(
        **identify(name), revision=revision, files_metadata=True, timeout=constants.HF_HUB_ETAG_TIMEOUT
    )
    return {"commit": info.sha or "", "files": {file.rfilename: file.size or 0 for file in info.siblings or ()}}


def download_files(name: str, commit: str, files: list[str]) -> dict[str, Any]:
    """Download files in order. The library locks each file and publishes it atomically."""
    for file in files:
        hf_hub_download(**identify(name), filename=file, revision=commit)
    return {}


def classify_error(error: BaseException) -> dict[str, Any]:
    """Return the message code of a failure, and the library's description of it."""
    if isinstance(error, errors.LocalEntryNotFoundError):
        error = error.__cause__ or error
    status = getattr(getattr(error, "response", None), "status_code", 0)
    default = "hub_no_model" if status in (401, 403, 404) else "hub_unavailable"
    code = next((code for kind, code in ERROR_CODES if isinstance(error, kind)), default)
    return {"error": code, "why": f"HTTP {status}" if status else f"{type(error).__name__}: {error}"}


def main(name: str, revision: str, *files: str) -> None:
    """Run one request and write its result."""
    try:
        result = download_files(name, revision, list(files)) if files else list_repository(name, revision)
    except Exception as error:  # noqa: BLE001 - the parent process raises it
        result = classify_error(error)
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
