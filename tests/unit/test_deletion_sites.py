"""Only the modules whose proofs docs/decisions/fault-tolerance.md lists delete stored files."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DELETION = re.compile(
    r"(?<!See Storage)\.delete_tree\b|(storage|target|writer)\.delete\b"
    r"|(?<![\w.])(lineage\.)?(abandon|retire|remove_debris)[(,] ?\S*storage"
)
SITES = {
    "the rule": [
        "service/housekeeping/deletion.py",
        "workers/common/storage/checkpoints/lineage.py",
        "workers/local.py",
    ],
    "a failed audit": ["workers/common/storage/artifacts/completions.py"],
    "unused inputs, and a deleted job's TensorBoard files": [
        "service/housekeeping/purging.py",
        "workers/common/storage/artifacts/object_uploads.py",
    ],
    "a failed submission": ["api/rest/routes/submit.py", "api/rest/routes/diagnosis.py"],
    "complete copies": ["workers/common/storage/checkpoints/deferred.py"],
    "files that a job's ranks have replaced": [
        "workers/common/storage/artifacts/workspace.py",
        "workers/conformance/recordings.py",
        "workers/script/completion.py",
        "workers/script/fast_forward/loop.py",  # markers of a fast-forward that has ended
        "workers/script/proof.py",  # the witnesses of old checkpoints
        "workers/data/files/mirror.py",
        "workers/tokens/buckets.py",
        "workers/weights/huggingface/metadata.py",
    ],
    "an unfinished migration": ["service/install/storage_migration.py", "workers/data/files/outputs.py"],
    "probes": ["service/install/doctor.py", "service/install/joining.py", "workers/common/storage/probes.py"],
    "forwarded calls": ["workers/common/storage/retrying.py"],
}


def test_no_other_module_deletes_stored_files():
    files = (path for package in ("api", "service", "workers") for path in (ROOT / package).rglob("*.py"))
    found = {str(path.relative_to(ROOT)) for path in files if DELETION.search(path.read_text())}
    assert found == {path for paths in SITES.values() for path in paths}
