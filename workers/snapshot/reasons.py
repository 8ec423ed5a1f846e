"""Message codes of resume decisions, in the compact form `code:argument`.

Ranks exchange these plain strings through collectives and store them in snapshots, where truncation must not lose the
code. The argument may be another such string. The templates are in `workers/messages/catalogs`.
"""

import re

from workers.messages.reason import SENTENCES, Reason

RESUMES = "heard_resume_resumes:"
REPLAYS = "heard_resume_replays:"
RERUNS = "heard_resume_reruns:{why}"
LEFT_ALONE = "heard_resume_left_alone:{why}"
CUSTOM_LOOP = "heard_resume_custom_loop:"
RERUNNING = "heard_resume_rerunning:{why}"
INEXACT = "heard_resume_inexact:{why}"

REQUESTED = "heard_resume_requested:"
UNRESTORABLE = "heard_resume_unrestorable:{path}"
SHARED_WITH_DATASET = "heard_resume_shared_with_dataset:{path}"
RANDOM_OPERATOR = "heard_resume_random_operator:{name}"
SINK = "heard_resume_sink:"
SYNCHRONIZED_DATASET = "heard_resume_synchronized_dataset:"
INDEPENDENT_RANKS = "heard_resume_independent_ranks:"
INSPECTION_FAILED = "heard_resume_inspection_failed:{error}"
TOO_MANY_CALLS = "heard_resume_too_many_calls:{limit}"
READS_OWN_OUTPUT = "heard_resume_reads_own_output:{path}"
OTHER_REQUEST = "heard_resume_other_request:"
OTHER_INPUTS = "heard_resume_other_inputs:"
OTHER_OUTPUT = "heard_resume_other_output:{path}"
FILE_LOST = "heard_resume_file_lost:{path}"
MOVED_DIRECTORY = "heard_resume_moved_directory:{path}"
NO_SNAPSHOT = "heard_resume_no_snapshot:"
WEIGHTS_ONLY = "heard_resume_weights_only:"
RESCALED = "heard_resume_rescaled:"
SEEKS = "heard_resume_seeks:"


def expand(compact: str) -> Reason:
    """Return the message for a compact string. Any other text is returned unchanged."""
    code, _, argument = compact.partition(":")
    if not code.startswith("heard_resume_") or code not in SENTENCES:
        return Reason(compact)
    return Reason.of(code, **dict.fromkeys(re.findall(r"\{(\w+)\}", SENTENCES[code][0]), expand(argument)))
