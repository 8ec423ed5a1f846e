"""The warning that `muster pause` prints if a script job would be rerun instead of resumed from its checkpoint."""

from collections.abc import Mapping
from typing import Any

from api.client import Client


def pause_warning(client: Client, job: Mapping[str, Any]) -> str:
    """Return why pausing a job may lose progress, according to its latest resume decision, or ""."""
    if not job["spec"].get("script") or job["phase"] != "RUNNING":
        return ""
    decisions, after = [], 0
    while events := client.rows(job["id"], "events", after=after):
        decisions += [event for event in events if event["kind"] in ("RESUMABLE", "RERUN")]
        after = events[-1]["id"]
    if not decisions:
        return (
            "this script has no checkpoint that Muster is known to resume from, so progress may be lost; "
            f"`muster events {job['id']}` shows a RESUMABLE event if it is kept"
        )
    if decisions[-1]["kind"] == "RERUN":
        return f"progress that the script has not saved itself is lost ({decisions[-1]['text']})"
    return ""
