"""Separate the known failures of a swarm run from the new ones, and describe the new ones."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from dfs.admin.chaos.verdict import RunLog
from tests.support.swarm.checks import Violation
from tests.support.swarm.configuration import MOUNTS
from tests.support.swarm.history import EVENT, Operation
from tests.support.swarm.known_failures import known_as
from tests.support.swarm.probes import RECALLS, MountProbe, count_of

CONFIGURATION, RESULT, OPERATIONS = "configuration.json", "result.json", "operations.txt"  # in a run's directory
FAST_FORWARD = "fast-forward"
TRIMMED_GROUPS = "trimmed-groups"  # one byte per group
LOG_FILES = ("*.log", "cluster/web.log", "cluster/run/*.log")
VIOLATIONS_SHOWN = 5  # one bug usually causes many
OPERATIONS_SHOWN = 15  # per violation


class Result(msgspec.Struct, frozen=True):
    """`failures` describes the violations that are not known failures. `done` counts the successes by kind."""

    failures: list[str]
    known: dict[str, int] = {}
    done: dict[str, int] = {}
    faults: int = 0
    write_back: dict[str, int] = {}  # see `_write_back_counts`
    trimmed_groups: int = 0


def summarize(
    operations: Sequence[Operation],
    violations: Sequence[Violation],
    run_log: RunLog,
    directory: Path,
) -> Result:
    """Return the result of a run, and write all its operations and faults to a file in `directory`."""
    (directory / OPERATIONS).write_text("\n".join(_timeline(operations, run_log)) + "\n", encoding="utf-8")
    known = [(one, known_as(one)) for one in violations]
    # What a known failure has left in a file is not checked again.
    spoiled = {path for one, name in known if name and one.operation.is_change for path in _paths(one.operation)}
    new = [one for one, name in known if not name and not (one.operation and one.operation.path in spoiled)]
    new.sort(key=lambda one: one.operation.ended_s if one.operation else 0.0)
    failures = ["\n".join(_explain(one, operations, run_log)) for one in new[:VIOLATIONS_SHOWN]]
    failures += [f"and {len(new) - VIOLATIONS_SHOWN} more"] if len(new) > VIOLATIONS_SHOWN else []
    done = Counter(f"{one.via} {one.name}" for one in operations if not one.error)
    return Result(
        failures,
        Counter(name for _, name in known if name),
        done,
        len(run_log.moments),
        _write_back_counts(directory),
        count_of(directory / TRIMMED_GROUPS),
    )


def _write_back_counts(directory: Path) -> dict[str, int]:
    """The changes written back are those of the actors' mounts."""
    logs = b"".join(path.read_bytes() for pattern in LOG_FILES for path in directory.glob(pattern))
    return {
        "changes written back": sum(count_of(MountProbe(directory / name).sent) for name in MOUNTS),
        "recalls": count_of(directory / RECALLS),
        "revocations": len(re.findall(rb"delegations_revoked .*directories=", logs)),
        "changes rejected": logs.count(b"mount_change_rejected"),
    }


def _paths(operation: Operation) -> set[str]:
    return set(operation.names) or {operation.path}


def _explain(violation: Violation, operations: Sequence[Operation], run_log: RunLog) -> Iterator[str]:
    """Describe a violation, with the preceding operations on the same name and on the files that it has had."""
    subject = violation.operation
    yield f"VIOLATED: {violation.check}: {f'{subject.kind}: ' if subject else ''}{violation.text}"
    if subject is None:
        return
    earlier = [one for one in operations if one.begun_s <= subject.ended_s]
    files = {subject.file, *(one.names.get(subject.path) for one in earlier), *dict(subject.contents)} - {0, None}

    def is_related(one: Operation) -> bool:
        touched = {one.file, *one.names.values(), *dict(one.contents)}
        is_named = any(subject.path in (path, path.rpartition("/")[0]) for path in one.names)
        return bool(files & touched) or (bool(subject.path) and (is_named or one.path == subject.path))

    related = [one for one in earlier if one is not subject and is_related(one)][-OPERATIONS_SHOWN:]
    related += [one for one in earlier if one is not subject and one.via == EVENT]
    yield from (f"  {line}" for line in _timeline([*related, subject], run_log, subject))


def _timeline(operations: Sequence[Operation], run_log: RunLog, marked: Operation | None = None) -> Iterator[str]:
    began_s = run_log.began_s
    rows = [
        (one.begun_s - began_s, one.ended_s - began_s, str(one), one is marked) for one in operations if one.begun_s
    ]
    rows += [(fault.struck_s, fault.whole_s, f"FAULT {fault}", False) for fault in run_log.moments]
    for begun_s, ended_s, text, is_marked in sorted(rows):
        yield f"{'>' if is_marked else ' '}{begun_s:8.3f} ..{ended_s:8.3f} s  {text}"
