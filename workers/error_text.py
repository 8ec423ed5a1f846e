"""Short summaries of MindSpore's multi-section error messages."""

import re
import sys

BANNER = re.compile(r"\s*^-{10,}\n- (.*?):?\s*\n-{10,}\n", re.MULTILINE)
EMPTY_FIRST_LINE = re.compile(r"(?<=Error:) *\n\s*")
NUMPY_2_SYMPTOM = re.compile(
    r"NumPy (1\.x|2\.0)|numpy_2_0|module 'numpy[\w.]*' has no attr|numpy\.dtype size|numpy\._?core"
)


def summarize(message: str) -> str:
    """Return a message whose first line states the reason, without the call stacks that MindSpore appends."""
    # The reason can be in a section of its own, after an empty message.
    text = EMPTY_FIRST_LINE.sub("\n", message.strip(), count=1).partition("\n\n---")[0]
    text = EMPTY_FIRST_LINE.sub(" ", BANNER.sub(r" \1: ", text), count=1).strip()
    numpy = getattr(sys.modules.get("numpy"), "__version__", "1.")
    if not numpy.startswith("1.") and NUMPY_2_SYMPTOM.search(message):
        return (
            f"NumPy {numpy} is incompatible with MindSpore or another library; "
            f"install `numpy<2` in the job's Python: {text}"
        )
    return text
