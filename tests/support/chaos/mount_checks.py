"""Check the history of the mount workload against the guarantees of `dfs mount`.

Names are only eventually consistent between mounts, so no check depends on which file a path resolved to. A descriptor
is identified by the ID that was first read through it, and all checks follow from that.

A failed operation has an unknown outcome: its effect is permitted at any later time and is never required.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence

from dfs.admin.chaos.verdict import Guarantee, RunLog
from dfs.rules.formatting import count_text
from tests.support.chaos.mount_history import PENDING, WRITERS, Operation, mount_of, token_of

IDENTITY = "mounts: a descriptor stays on its own file"
VISIBILITY = "mounts: fsynced and closed writes are durable and visible"
DIRECTORIES = "mounts: a descriptor stays on its own directory"
AVAILABILITY = "mounts: open files stay usable, even without a name"
KILL_MOUNT = "kill-mount"
VIOLATIONS_SHOWN = 10  # per guarantee; one bug usually causes many
_READS = frozenset({"read", "reopen", "readlinkat", "readdir"})
_ON_FILES = frozenset({"read", "reopen", "write", "fsync", "close"})
_ON_DIRECTORIES = frozenset({"createat", "unlinkat", "readlinkat", "readdir"})
_RACE_ERRORS = frozenset({"ENOENT", "EEXIST", "ENOTEMPTY", "ESTALE"})  # another writer changed the path first
_FAULT_ERRORS = frozenset({"ETIMEDOUT", "EIO", "ENOSPC"})
_RESULTS = {("createat", "EEXIST"), ("unlinkat", "ENOENT")}  # errors that report the state of a token


def check_mounts(operations: Sequence[Operation], run_log: RunLog, quorum_faults: Collection[str]) -> list[Guarantee]:
    """Check a history, including its final read. `quorum_faults` names the faults during which reads may fail."""
    checker = _Checker(operations, run_log, quorum_faults)
    reads = checker.reads
    remote = sum(any(checker.required(read, writer)[1] for writer in _remote_writers(read)) for read in reads)
    unlinked = sum(read.is_unlinked for read in reads)
    on_directories = sum(operation.name in _ON_DIRECTORIES for operation in operations)
    files = count_text(len({read.content.file for read in reads if read.content}), "file")
    return [
        _guarantee(IDENTITY, f"{count_text(len(reads), 'read')} of {files}", checker.identity()),
        _guarantee(VISIBILITY, f"{count_text(remote, 'read')} after a commit on another mount", checker.visibility()),
        _guarantee(DIRECTORIES, count_text(on_directories, "call"), checker.directories()),
        _guarantee(AVAILABILITY, f"{count_text(unlinked, 'read')} of unlinked files", checker.availability()),
    ]


def count_calls(operations: Sequence[Operation]) -> Counter[str]:
    """Count the operations on the mounts, labelled like the calls of the library clients."""
    labels = {"": "done", "ENOENT": "missing", "ESTALE": "missing", "EEXIST": "exists", "ENOTEMPTY": "exists"}
    return Counter(f"mount {one.name} {labels.get(one.error, 'unknown')}" for one in operations if one.writer >= 0)


def _guarantee(name: str, checked: str, violations: Iterator[str]) -> Guarantee:
    found = list(violations)
    more = [f"and {len(found) - VIOLATIONS_SHOWN} more"] if len(found) > VIOLATIONS_SHOWN else []
    return Guarantee(name, checked, (*found[:VIOLATIONS_SHOWN], *more))


def _is_commit(one: Operation) -> bool:
    return one.name in ("fsync", "close") and bool(one.sequence) and not one.error


def _kept_paths(one: Operation) -> set[str]:
    """Return the names that an operation has created and that nothing removes."""
    if one.error:
        return set()
    if one.name == "create batch":
        return set(one.entries)
    return {one.path} if one.name.endswith(" to kept") else set()


def _remote_writers(read: Operation) -> list[int]:
    return [writer for writer in range(WRITERS) if mount_of(writer) != read.mount]


class _Checker:
    """An indexed history. Each check yields a description of every violation."""

    def __init__(self, operations: Sequence[Operation], run_log: RunLog, quorum_faults: Collection[str]) -> None:
        self._operations = sorted(operations, key=lambda operation: operation.begun_s)
        self._story, self._quorum_faults = run_log, quorum_faults
        self.reads = [one for one in self._operations if one.name == "read" and not one.error]
        self._writes: dict[tuple[int, int], list[Operation]] = defaultdict(list)  # by file and writer
        self._commits: dict[tuple[int, int], list[Operation]] = defaultdict(list)
        self._removed_s: dict[int, float] = {}  # when the removal of a directory began
        for one in self._operations:
            if one.name == "write":
                self._writes[one.subject, one.writer].append(one)
            elif _is_commit(one):
                self._commits[one.subject, one.writer].append(one)
            elif one.name == "remove directory":
                self._removed_s.setdefault(one.subject, one.begun_s)

    def _describe(self, one: Operation) -> str:
        actor = f"writer {one.writer} on {one.mount}" if one.writer >= 0 else "the final check"
        subject = f" (ID {one.subject})" if one.subject else ""
        return f"at {one.begun_s - self._story.began_s:.3f} s, {one.name} of {one.path}{subject} by {actor}"

    def identity(self) -> Iterator[str]:
        """Every read returns the descriptor's file, and each slot holds something that was written to that file."""
        for read in self.reads:
            content = read.content
            if content is None:
                yield f"{self._describe(read)} returned a corrupt header or a wrong size: {read.sample}"
            elif read.subject not in (0, content.file):
                yield f"{self._describe(read)} returned the content of file {content.file}"
            else:
                for writer, slot in enumerate(content.slots):
                    if problem := self._slot_problem(read, content.file, writer, slot):
                        yield f"{self._describe(read)}: slot {writer} of file {content.file} {problem}"

    def _slot_problem(self, read: Operation, file: int, writer: int, slot: tuple[int, int] | None) -> str:
        begun = [write for write in self._writes[file, writer] if write.begun_s < read.ended_s]
        if slot is None:  # Linux does not make a read atomic with a concurrent write to the same page
            is_racing = mount_of(writer) == read.mount and any(read.begun_s < write.ended_s for write in begun)
            return "" if is_racing else "is corrupt"
        if slot[0] != file:
            return f"holds write {slot[1]}, which was made through a descriptor of file {slot[0]}"
        if slot[1] and all(write.sequence != slot[1] for write in begun):
            return f"holds write {slot[1]}, which had not been made"
        return ""

    def required(self, read: Operation, writer: int) -> tuple[str, int]:
        """Return the latest write to a slot that a read must reflect, as (the reason, its sequence number)."""
        key = (read.content.file if read.content else 0, writer)
        committed = [(f"{one.name} returned before the open", one) for one in self._commits[key]]
        visible = [(reason, one.sequence) for reason, one in committed if one.ended_s < read.opened_s]
        if mount_of(writer) == read.mount:
            local = [one for one in self._writes[key] if not one.error and one.ended_s < read.begun_s]
            visible += [("write returned earlier on the same mount", one.sequence) for one in local]
        return max(visible, key=lambda pair: pair[1], default=("", 0))

    def visibility(self) -> Iterator[str]:
        """A read reflects earlier writes on its mount, and all writes that were committed before its `open`."""
        for read in self.reads:
            for writer, slot in enumerate(read.content.slots if read.content else ()):
                reason, sequence = self.required(read, writer)
                if read.content and slot is not None and slot[0] == read.content.file and slot[1] < sequence:
                    found = f"slot {writer} of file {slot[0]} holds write {slot[1]}"
                    yield f"{self._describe(read)}: {found}, but not write {sequence}, whose {reason}"
        final_paths = {one.path for one in self._operations if one.writer < 0}
        for one in self._operations:
            for path in sorted(_kept_paths(one) - final_paths):
                yield f"{self._describe(one)} succeeded, but {path} does not exist at the end"

    def directories(self) -> Iterator[str]:
        """Calls relative to a directory descriptor see and change that directory only.

        Only its owner changes a token, so its state follows from the owner's calls until one has an unknown outcome.
        """
        has_token: dict[tuple[int, int], bool | None] = defaultdict(bool)  # by directory and writer; None: unknown
        for one in self._operations:
            if one.name not in _ON_DIRECTORIES or self._is_removed(one):
                continue
            seen: dict[int, bool] = {}  # by writer: whether this call found the token
            if one.error and (one.name, one.error) not in _RESULTS:
                if one.name not in _READS:
                    has_token[one.subject, one.writer] = None
            elif one.name == "readlinkat":
                if one.directory != one.subject:
                    yield f"{self._describe(one)} read the marker of directory {one.directory}"
            elif one.name == "readdir":
                writers = [one.writer] if one.writer >= 0 else list(range(WRITERS))
                seen = {writer: token_of(writer) in one.entries for writer in writers}
            else:
                seen = {one.writer: bool(one.error) == (one.name == "createat")}
            for writer, exists in seen.items():
                expected = has_token[one.subject, writer]
                if expected is not None:
                    has_token[one.subject, writer] = exists if one.name == "readdir" else one.name == "createat"
                    if exists != expected:
                        state = "exists but should not" if exists else "is missing"
                        yield f"{self._describe(one)}: {token_of(writer)} {state}"
        found = {one.subject for one in self._operations if one.name == "readdir" and one.writer < 0}
        opened = {one.subject for one in self._operations if one.name == "open directory" and not one.error}
        for lost in sorted(opened - found - self._removed_s.keys()):
            yield f"directory {lost} was never removed, but does not exist at the end"

    def _is_removed(self, one: Operation) -> bool:
        return self._removed_s.get(one.subject, math.inf) < one.ended_s

    def availability(self) -> Iterator[str]:
        """No call hangs, and a call on a descriptor fails only because of an active cluster fault."""
        for one in self._operations:
            if one.error == PENDING:
                yield f"{self._describe(one)} never returned"
            elif one.error and not self._may_fail(one):
                yield f"{self._describe(one)} failed with {one.error}"

    def _may_fail(self, one: Operation) -> bool:
        if one.error in _RACE_ERRORS:
            if one.name in _ON_DIRECTORIES:
                return (one.name, one.error) in _RESULTS or self._is_removed(one)
            return one.name not in _ON_FILES
        begun_s, ended_s = one.begun_s - self._story.began_s, one.ended_s - self._story.began_s
        active = {fault.fault for fault in self._story.moments if fault.overlaps(begun_s, ended_s)}
        active.discard(KILL_MOUNT)  # programs must not notice the restart of a mount's daemon
        if one.name in _READS:
            active &= set(self._quorum_faults)
        return one.error in _FAULT_ERRORS and bool(active)
