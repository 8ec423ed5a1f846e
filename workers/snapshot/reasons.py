"""Message templates for resume decisions. The translations are in service/control/messages/resume.json."""

RESUMES = "after a restart, Muster resumes this script from its latest checkpoint, unless the script loads its own"
REPLAYS = (
    "after a restart, Muster resumes this script from its latest checkpoint, unless the script loads its own; "
    "it first reads the consumed batches again to restore the data pipeline (`resume: muster` skips this)"
)
RERUNS = (
    "after a restart, this script is rerun and keeps only the progress that it restores itself: {why}; "
    "`resume: muster` overrides this"
)
LEFT_ALONE = "after a restart, Muster reruns this script and leaves resuming to it: {why}"
CUSTOM_LOOP = "after a restart, script.resume() restores its cells and the step count; other state is up to the script"
RERUNNING = "Muster's checkpoint is not used, and the script runs as it would after a manual restart: {why}"
INEXACT = "Muster resumes this script from its checkpoint, but the result may differ from an uninterrupted run: {why}"

REQUESTED = "the job sets `resume: script`"
UNRESTORABLE = "the state of {path} cannot be restored"
SHARED_WITH_DATASET = "the prefetching data pipeline and the training loop share {path}, which changes"
RANDOM_OPERATOR = "the seeded operator {name} keeps its random state inside the kernel"
SINK = "dataset sink mode queues batches on the device"
SYNCHRONIZED_DATASET = "the data pipeline has callbacks or waits for the training loop"
INDEPENDENT_RANKS = "the ranks train independently, without init()"
INSPECTION_FAILED = "the script's state could not be saved or loaded: {error}"
TOO_MANY_CALLS = "the states of earlier Model.train calls exceed {limit} GiB"
READS_OWN_OUTPUT = "the script resumes itself: it read {path}, which an earlier attempt wrote"
OTHER_REQUEST = "the script resumes itself: it requests other epochs than before"
OTHER_INPUTS = "the initial weights, data or call site differ from the earlier attempt's"
OTHER_OUTPUT = "the script no longer writes to {path}"
FILE_LOST = "the file {path} cannot be rolled back"
NO_SNAPSHOT = "the state at the end of an earlier Model.train call is missing"
WEIGHTS_ONLY = "only parameters and the data position are restored from another job or an earlier release"
RESCALED = "the number of ranks has changed"
SEEKS = "the data pipeline skips consumed batches without reading them"
