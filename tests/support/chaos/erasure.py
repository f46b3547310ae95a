"""Add the results of the erasure coding workload to the report of a chaos run."""

from dataclasses import replace

import msgspec

from dfs.admin.chaos.report import Report
from dfs.admin.chaos.verdict import Guarantee, RunLog
from dfs.errors import DfsError
from tests.support.chaos.faults import LOSES_QUORUM
from tests.support.erasure.workload import Call, CodedFiles

NAME = "erasure-coded files stay readable"
CODES = ("2+2", "3+2")  # two parity chunks, for a corrupt replica and a failed server
SPARE_SERVER = "c5"  # so that 2+2 can be converted and repaired during a fault
SETTINGS = {"garbage_grace": "5 s"}  # so that trimmed replicas are deleted during the run


def with_erasure_checks(report: Report, files: CodedFiles, run_log: RunLog) -> Report:
    """A read may fail while the masters have no quorum, and a change during any fault."""

    def is_excused(call: Call) -> bool:
        faults = [one for one in run_log.moments if call.name != "read" or one.fault in LOSES_QUORUM]
        times = call.begun_s - run_log.began_s, call.ended_s - run_log.began_s
        return isinstance(call.error, DfsError) and any(fault.overlaps(*times) for fault in faults)

    failed = [call for call in files.calls if call.error and not is_excused(call)]
    broken = tuple(f"{it.name} {it.path} at {it.begun_s - run_log.began_s:.1f} s: {it.error}" for it in failed)
    done = [call.name.split()[0] for call in files.calls if not call.error]
    changes = done.count("set") + done.count("unset")
    checked = f"{len(files.trimmed)} trimmed groups, {changes} policy changes, {done.count('read')} files read back"
    verdict = replace(report.verdict, promises=(*report.verdict.promises, Guarantee(NAME, checked, broken)))
    return msgspec.structs.replace(report, verdict=verdict, outcome=verdict.outcome.name.lower())
