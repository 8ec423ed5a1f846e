"""The working directory of an elastic script.

Every rank runs the script's start, which may empty an output folder or resume from it, so each has a private copy of
the code. Only the copy of the rank that runs the callbacks gets the stored files, and is uploaded. The copy lies in
empty folders that are stored with it, for paths such as `../checkpoint`.
"""

import re
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.workspace import FILES, PARENTS, StoredWorkspace
from workers.common.wire.protocol import Work
from workers.compute.elastic.outside import OutsideFiles
from workers.data.files.file_tree import scan_folders
from workers.data.files.mirror import Mirror

PARENT_NAME = "up"
VIEW = "view"
MISSING_INPUT = re.compile(r"no such file|not exist|not found|cannot find|invalid file", re.IGNORECASE)


class Workspace:
    """A copy of the job's code in `folder`, or of the workspace whose `root` is `original`."""

    outside: OutsideFiles

    def __init__(self, code: str, original: Path | None = None) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="script-", dir=Path.cwd()))
        self.top = self.root / PARENT_NAME
        """The highest folder that is stored."""
        self.folder = self.root.joinpath(*[PARENT_NAME] * len(PARENTS), FILES)
        self._original = original
        source, target = (Path(code), self.folder) if original is None else (original / PARENT_NAME, self.top)
        shutil.copytree(source, target, symlinks=True, copy_function=_copy_or_link)
        # The mirror reaches each stored folder through a link in its root.
        for name, path in zip((FILES, *PARENTS), (self.folder, *self.folder.parents), strict=False):
            (self.root / name).symlink_to(path)
        self._inputs = scan_folders(self.root, (FILES, *PARENTS))

    def create_view(self, work: Work) -> OutsideFiles:
        """Create the view of all other files, while the working directory is still the process's scratch folder."""
        self.outside = OutsideFiles(work, self.folder, self.root / VIEW, self._original and self._original / VIEW)
        return self.outside

    @contextmanager
    def starting(self, work: Work, *, is_permanent: bool) -> Iterator[None]:
        """Run the script's start within the context, in a private view of all other files.

        With `is_permanent`, the process never changes those. Otherwise see `OutsideFiles.publish`.
        """
        try:
            with self.create_view(work).isolating(is_permanent=is_permanent):
                yield
        except ProgramError as error:
            text = str(error).replace(str(self.folder), ".")
            if MISSING_INPUT.search(text) and ("../" in text or str(self.top) in text):
                raise ProgramError(Reason.of("elastic_parent_input", why=Reason.from_error(error))) from None
            raise

    def take_over(self, stored: StoredWorkspace, generation: int, rank: int) -> Mirror:
        """Download the stored files, and return the mirror that uploads further changes."""
        mirror = Mirror(stored, self.root, generation, (FILES, *PARENTS))
        mirror.take_over(self._inputs, rank)
        self.outside.rewind(mirror.resume)
        return mirror


def _copy_or_link(source: str, target: str) -> None:
    """Uploaded data is read-only, and may be large."""
    if Path(source).stat().st_mode & stat.S_IWUSR:
        shutil.copy(source, target)
    else:
        Path(target).symlink_to(Path(source).absolute())
