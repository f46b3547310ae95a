"""The everyday jobs on several mounts in turns, with the same cache state on each.

Evicting the page cache leaves the caches of a mount's daemon, which differ between systems. Read jobs therefore run on
a new mount, and read files that were stored before the first round.
"""

import shutil
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.workloads import everyday
from bench.workloads.everyday import Inputs, Job, Meter

Mounter = Callable[[Path], AbstractContextManager[None]]  # mounts the same directory at any mount point

_BY_WORKLOAD: Final = {job.workload: job for job in everyday.JOBS}
JOBS: Final = {
    "untar": _BY_WORKLOAD[everyday.UNTAR],
    "parallel": _BY_WORKLOAD[everyday.UNTAR_PARALLEL],
    "rm": _BY_WORKLOAD[everyday.REMOVE],
    "rsync": _BY_WORKLOAD[everyday.RSYNC],
    "clone": _BY_WORKLOAD[everyday.CLONE],
    "status": _BY_WORKLOAD[everyday.STATUS],
    "read": _BY_WORKLOAD[everyday.READ_TREE]._replace(run=everyday.read_again),  # an eviction would cache the metadata
    "reread": _BY_WORKLOAD[everyday.READ_AGAIN],
    "read-large": _BY_WORKLOAD[everyday.READ_LARGE]._replace(run=everyday.read_large_without_eviction),
    "write-large": _BY_WORKLOAD[everyday.WRITE_LARGE],
    "overwrite": _BY_WORKLOAD[everyday.OVERWRITE],
    "sqlite": _BY_WORKLOAD[everyday.SQLITE],
}
READS: Final = ("read", "reread", "read-large")
# The jobs of a turn run on one mount without a pause, so that its caches do not expire while others are measured.
# The tree is removed in a later turn, so that the job does not inherit the delegation under which it was extracted.
TURNS: Final = (
    ("untar",),
    ("clone", "status"),
    ("rm",),
    ("parallel",),
    ("rsync",),
    READS,
    ("write-large", "overwrite"),
    ("sqlite",),
)
PREREQUISITES: Final = {"rm": "untar", "status": "clone", "reread": "read", "overwrite": "write-large"}
STORED_BY: Final = {"read": "untar", "read-large": "write-large"}


def with_prerequisites(names: Collection[str]) -> list[str]:
    needed = {*names, *map(PREREQUISITES.get, names)}
    return [name for name in JOBS if name in needed]


def missing_programs(names: Collection[str]) -> list[str]:
    return sorted({program for name in names for program in JOBS[name].programs if not shutil.which(program)})


@contextmanager
def compared(
    mounters: Mapping[str, Mounter], names: Collection[str], inputs: Inputs, site: Site
) -> Iterator[list[Measure]]:
    """Yield the measurements of the jobs `names`, which include their prerequisites, for each subject in `mounters`."""
    roots = {subject: site.directory / f"mount{number}" for number, subject in enumerate(mounters)}
    reads, cold = [name for name in READS if name in names], site.directory / "cold"

    def run(name: str, subject: str, round_: int) -> float:
        if name not in reads:  # old rounds are kept: deleting them would start garbage collection during a job
            return _rate(JOBS[name], inputs, roots[subject] / f"round{round_}")
        if name == reads[0]:
            cold_mount.enter_context(mounters[subject](cold))
        rate = _rate(JOBS[name], inputs, cold / "stored")
        if name == reads[-1]:
            cold_mount.close()
        return rate

    with ExitStack() as mounts, ExitStack() as cold_mount:
        for subject, mount in mounters.items():
            if reads:
                with mount(cold):
                    for name in filter(None, map(STORED_BY.get, reads)):
                        _rate(JOBS[name], inputs, cold / "stored")
            mounts.enter_context(mount(roots[subject]))
        yield [
            Measure(Key(JOBS[name].workload, subject), JOBS[name].unit, partial(run, name, subject))
            for turn in TURNS
            for subject in mounters
            for name in turn
            if name in names
        ]


def _rate(job: Job, inputs: Inputs, work: Path) -> float:
    work.mkdir(exist_ok=True)
    meter = Meter(work, None)
    job.run(inputs, work, meter)
    return meter.rate
