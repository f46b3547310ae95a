"""The stages through which the harness leads the actors during the administrative events, passed in files."""

import enum
from pathlib import Path

from dfs.testing.cluster import wait_until
from tests.support.swarm.configuration import ACTORS

WAIT_S = 300.0  # for all actors to complete a stage


class Stage(enum.StrEnum):
    """After each stage but `WORK`, the actors wait for the next one."""

    WORK = "work"  # perform some steps, and go on
    PAUSE = "pause"  # commit everything
    BEFORE_COPY = "before the copy"
    AFTER_COPY = "after the copy"
    BEFORE_LOSS = "before the loss"
    OUTAGE = "during the outage"
    RESTORED = "after the restore"


class Stages:
    """One process's position in the sequence of stages. The harness begins them, and each actor completes them."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._count = directory / "stages", 0
        self._directory.mkdir(exist_ok=True)

    def begin(self, stage: Stage) -> None:
        self._count += 1
        (self._directory / str(self._count)).symlink_to(stage)  # appears together with its content

    def wait(self) -> None:
        marks = [self._directory / f"{self._count}-{actor}" for actor in range(ACTORS)]
        wait_until(lambda: all(map(Path.exists, marks)), WAIT_S, f"the actors complete stage {self._count}")

    def run(self, *stages: Stage) -> None:
        for stage in stages:
            self.begin(stage)
            self.wait()

    def pending(self) -> Stage | None:
        path = self._directory / str(self._count + 1)
        return Stage(str(path.readlink())) if path.is_symlink() else None

    def complete(self, actor: int) -> None:
        self._count += 1
        (self._directory / f"{self._count}-{actor}").touch()
