"""The peak memory of a local run's ranks."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

from workers.local import LocalRun
from workers.memory.system import read_counters


def watch_peak(run: LocalRun) -> int:
    """Train to the end, and return the highest peak RSS of any rank, in bytes."""

    def train() -> None:
        run.wait_all(("ready",))
        run.send_plan(1)
        if run.wait_all(("finished", "parked"), 1) != "finished":
            raise ConnectionError("the ranks lost their connections")

    peaks = [0] * len(run.ranks)
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train)
        try:
            while wait([training], 0.02).not_done:
                for index, rank in enumerate(run.ranks):
                    with suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                        peaks[index] = read_counters(Path(f"/proc/{rank.process.pid}/status")).get(
                            "VmHWM", peaks[index]
                        )
            training.result()
        finally:
            run.end()
    if not all(peaks):
        raise RuntimeError("a rank was never observed")
    return max(peaks)
