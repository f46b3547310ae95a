"""Check the history of a swarm run. A slow machine fails no check.

A reader must see at least the last version that was committed before it began, or that was written through its own
mount. It may see any later version whose operation had begun. A failed operation is never required, and is permitted
from its start on unless it is known to have had no effect. A mount may find removed names for a while, and with `nocto`
miss new ones. The actors and the final comparison wait for it to catch up, which bounds that delay.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

from msgspec import structs

from dfs.admin.chaos.verdict import RunLog
from dfs.mount.commit.file_commit import COMMIT_AFTER_S
from dfs.net.messages import GetClusterStatusReply
from dfs.rules.partial_names import is_in_saved_upload
from tests.differential.mount_worker import digest
from tests.support.swarm.configuration import COPIES, COUNTER, HELD, LOGS, LOSSES, ROOT, TIMEOUT_S, Configuration
from tests.support.swarm.history import ABSENT, ANONYMOUS, EVENT, Error, Grant, Operation, is_log_record, shorten
from tests.support.swarm.patches import CLIENTS

BYTES = "no acknowledged byte is wrong"
LISTINGS = "a listing has every entry that existed throughout"
AGREEMENT = "all interfaces agree"
ERRORS = "each error is documented"
LOCKS = "locks exclude each other"
POLICIES = "anonymous requests follow the policy"
ISOLATION = "a user's refusals and deletions stay with that user"
PRIVACY = "nobody reads what modes and keys forbid"
SPACE = "space returns"
DAEMONS = "no daemon crashes"
SPACE_COUNTS = ("file_count", "trash_count", "unlinked_count", "inline_count", "chunk_count", "garbage_count")
POLICY_DELAY_S = 2.0  # within which a new policy or the revocation of its key takes effect
# With one of these thresholds, an ordinary file may count as a log, or as having very many extents.
TRUNCATED_AT_ONCE = (f"{CLIENTS} EXTENTS_MIN", "dfs.net LOCATE_EXTENTS_MAX")
_TRACEBACK = re.compile(r"Traceback \(most recent call last\):\n(?:[ \t].*\n)+.*")
_BLOCK_SIZE = 512  # bytes that are compared at once


class Violation(NamedTuple):
    check: str
    text: str
    operation: Operation | None = None


@dataclass(slots=True)
class _Version:
    value: Any  # the file ID of a name, or the content of a file
    operation: Operation
    committed_s: float = math.inf


def check_history(operations: Sequence[Operation], configuration: Configuration, run_log: RunLog) -> list[Violation]:
    """Return all violations. The operations are sorted by their start."""
    found: dict[tuple[str, str, int], Violation] = {}  # the timelines have the operations before the copy in common
    for timeline in _timelines(operations):
        checker = _Checker(timeline, configuration, run_log)
        checks = checker.errors, checker.reads, checker.logs, checker.listings, checker.locks, checker.policies
        for one in (one for check in checks for one in check()):
            found[one.check, one.text, id(one.operation)] = one
    return list(found.values())


def _timelines(operations: Sequence[Operation]) -> Iterator[list[Operation]]:
    """Yield the history up to each loss, and the final one. After a loss, the history continues from the copy.

    Of the lost operations only records may remain, because the copy refers to a tail that was still open.
    """
    timeline: list[Operation] = []
    copied_count = 0
    for one in operations:
        if one.via == EVENT and one.name in LOSSES:
            yield timeline
            records = [lost for lost in timeline[copied_count:] if lost.path in LOGS and lost.record]
            timeline = timeline[:copied_count] + [structs.replace(lost, error=Error.LOST) for lost in records]
        timeline.append(one)
        if one.via == EVENT and one.name in COPIES:
            copied_count = len(timeline)
    yield timeline


def quota_violations(used_size: int, quota_size: int) -> list[Violation]:
    return [Violation(SPACE, f"{used_size} bytes exceed a quota of {quota_size}")] if used_size > quota_size else []


def space_violations(status: GetClusterStatusReply, *, keeps_strays: bool = False) -> list[Violation]:
    """Check a cluster from which everything was deleted. Only the chunks of interrupted puts may remain."""
    counts = {name: getattr(status.space, name) for name in SPACE_COUNTS}
    kept_count = status.space.unclaimed_count + (status.stray_count if keeps_strays else 0)
    counts["replicas"] = sum(max(0, server.chunk_count - kept_count) for server in status.servers)
    return [Violation(SPACE, f"{name} is {count} after deleting everything") for name, count in counts.items() if count]


def crash_violations(name: str, log: str) -> list[Violation]:
    return [Violation(DAEMONS, f"{name}: {text}") for text in _TRACEBACK.findall(log)[:1]]


def rejection_violations(name: str, log: str) -> list[Violation]:
    """Check the log of a mount that answers recalls in time. Only the holders have unsent changes at a restore."""
    lines = [line for line in log.splitlines() if "mount_change_rejected" in line and f"{ROOT}/{HELD}/" not in line]
    return [Violation(BYTES, f"{name}: {line}") for line in lines[:1]]


def is_mixture(content: bytes, versions: Sequence[bytes]) -> bool:
    """Return whether each byte, and the size, could come from a read that overlaps the writes of these versions."""
    shortest = min(map(len, versions))
    if not shortest <= len(content) <= max(map(len, versions)):
        return False
    padded = [version.ljust(len(content), b"\0") for version in versions]
    for start in range(0, len(content), _BLOCK_SIZE):
        block = content[start : start + _BLOCK_SIZE]
        choices = [version[start : start + len(block)] for version in padded]
        if block not in choices and any(byte not in column for byte, *column in zip(block, *choices, strict=True)):
            return False
    return True


class _Checker:
    def __init__(self, operations: Sequence[Operation], configuration: Configuration, run_log: RunLog) -> None:
        self._operations, self._configuration, self._run_log = operations, configuration, run_log
        self._names: dict[str, list[_Version]] = defaultdict(list)
        self._contents: dict[int, list[_Version]] = defaultdict(list)
        self._uncertain: set[int] = set()  # files whose dirty data a mount may have dropped after a failure
        for one in operations:
            if one.had_no_effect:
                continue
            for path, file in one.names.items():
                self._names[path].append(_Version(file, one, math.inf if one.error else one.ended_s))
            for file, content in one.contents:
                self._contents[file].append(_Version(content, one))
            if one.error and one.is_on_mount:
                self._uncertain |= {
                    *one.commits,
                    *(file for file, _ in one.contents),
                    *([one.file] if one.file else []),
                }
            for file in () if one.error else one.commits:
                for version in self._contents[file]:
                    version.committed_s = min(version.committed_s, one.ended_s)

    @staticmethod
    def _possible(
        versions: list[_Version], reader: Operation, fresh_s: float, *, sees_own: bool = True
    ) -> tuple[list[_Version], bool]:
        """Return the versions that a reader may see, and whether it may also see the state before the first."""
        begun = [version for version in versions if version.operation.begun_s < reader.ended_s]
        for index in reversed(range(len(begun))):
            writer = begun[index].operation
            is_own = sees_own and writer.via == reader.via and not writer.error and writer.ended_s < reader.begun_s
            if is_own or writer.actor < 0 or begun[index].committed_s < fresh_s:
                return begun[index:], False
        return begun, True

    def _files_at(self, path: str, reader: Operation, fresh_s: float) -> set[int]:
        versions, may_be_new = self._possible(self._names.get(path, []), reader, fresh_s)
        may_have_expired = any(version.operation.expires_s < reader.ended_s for version in versions)
        return {version.value for version in versions} | ({ABSENT} if may_be_new or may_have_expired else set())

    # --- contents

    def reads(self) -> Iterator[Violation]:
        for read in self._operations:
            if read.content is None or read.error or read.path in (*LOGS, COUNTER):
                continue
            fresh_s = read.begun_s if read.fresh_s is None else read.fresh_s
            files = {read.file} if read.file else self._files_at(read.path, read, fresh_s) - {ABSENT}
            allowed = {
                file: self._possible(self._contents[file], read, fresh_s, sees_own=file not in self._uncertain)[0]
                for file in files
            }
            allowed = {file: [one for one in found if self._may_see(read, one)] for file, found in allowed.items()}
            if not any(self._is_explained(read, versions) for versions in allowed.values() if versions):
                texts = [
                    f"file {file}: {_describe(read.content, one.value)}" for file in files for one in allowed[file]
                ]
                yield Violation(BYTES, f"expected {' or '.join(texts[-4:]) or 'no file'}", read)

    def _may_see(self, read: Operation, version: _Version) -> bool:
        """Another client sees a file empty after O_TRUNC only if something has committed it before the new content."""
        put, thresholds = version.operation, self._configuration.thresholds
        if version.value or not put.truncates or not put.contents[-1][1] or read.via == put.via or put.error:
            return True
        commit_after_s = thresholds.get(f"{CLIENTS} COMMIT_AFTER_S", COMMIT_AFTER_S)
        if put.ended_s - put.begun_s >= commit_after_s or not thresholds.keys().isdisjoint(TRUNCATED_AT_ONCE):
            return True
        began_s = self._run_log.began_s
        faults = [
            (began_s + one.struck_s, began_s + one.whole_s) for one in self._run_log.moments if put.via in one.targets
        ]
        syncs = [
            (one.begun_s, one.ended_s)
            for one in self._operations
            if one.via == put.via and one.name == "fsync directory"
        ]
        return any(begun_s < put.ended_s and put.begun_s < ended_s for begun_s, ended_s in (*faults, *syncs))

    @staticmethod
    def _is_explained(read: Operation, versions: list[_Version]) -> bool:
        """Reads and writes on a mount are not atomic. All others are."""
        contents = [version.value for version in versions]
        is_atomic = not read.is_on_mount and not any(version.operation.is_on_mount for version in versions[1:])
        return read.content in contents or (not is_atomic and is_mixture(read.content, contents))

    def logs(self) -> Iterator[Violation]:
        """A log has each acknowledged record once and whole, and the order of committed records never changes."""
        for path in LOGS:
            appends = [one for one in self._operations if one.path == path and one.record and not one.had_no_effect]
            reads = [one for one in self._operations if one.path == path and one.content is not None and not one.error]
            for read in reads:
                yield from (Violation(BYTES, text, read) for text in self._log_problems(read, appends))
            committed = sorted((one for one in reads if not one.is_on_mount), key=lambda one: len(one.content))
            for shorter, longer in pairwise(committed):
                if not longer.content.startswith(shorter.content):
                    yield Violation(BYTES, f"is not the start of another read of {len(longer.content)} bytes", shorter)

    def _log_problems(self, read: Operation, appends: list[Operation]) -> Iterator[str]:
        fresh_s = read.begun_s if read.fresh_s is None else read.fresh_s
        begun = [one for one in appends if one.begun_s < read.ended_s]
        required = [one for one in begun if not one.error and one.is_committed and one.ended_s < fresh_s]
        lines = Counter(read.content.splitlines(keepends=True))
        for one in required:
            if one.record not in lines:
                yield f"lacks the record {one.record[:12]!r} of {one.kind}"
        if read.is_on_mount and len(required) < len(begun):
            return  # the end of the file is moving, and its own mount's records have no final offsets yet
        known = {one.record for one in begun}
        for line, count in lines.items():
            if line not in known:
                yield f"has {'an unknown' if is_log_record(line) else 'a torn'} record: {line[:12]!r}, {digest(line)}"
            elif count > 1:
                yield f"has the record {line[:12]!r} {count} times"

    # --- names

    def _names_fresh_s(self, one: Operation) -> float:
        """Return the time before which a new name cannot be missing from a lookup or a listing."""
        is_cached = one.is_on_mount and "nocto" in self._configuration.mounts[one.via].options
        return 0.0 if is_cached else one.begun_s

    def listings(self) -> Iterator[Violation]:
        directories = defaultdict(list)
        for path in self._names:
            directories[path.rpartition("/")[0]].append(path)
        for one in self._operations:
            if one.entries is None or one.error:
                continue
            names = (name for name in one.entries if not (name.startswith(".s3-uploads") or is_in_saved_upload(name)))
            listed = Counter(f"{one.path}/{name}" for name in names)
            fresh_s = self._names_fresh_s(one)
            files = {path: self._files_at(path, one, fresh_s) for path in {*directories[one.path], *listed}}
            for problem, paths in (
                ("lacks", [path for path, ids in files.items() if ABSENT not in ids and path not in listed]),
                ("has the nonexistent", [path for path in listed if files[path] == {ABSENT}]),
                ("repeats", [path for path, count in listed.items() if count > 1 and len(files[path]) == 1]),
            ):
                if paths:
                    yield Violation(LISTINGS, f"{problem} {shorten(min(paths))} ({len(paths)} in all)", one)

    # --- locks

    def locks(self) -> Iterator[Violation]:
        """The holders of the counter's lock take turns, and each reads what the previous one wrote."""
        updates = [one for one in self._operations if one.name == "update" and one.is_permitted]
        failed = {one.record for one in updates if one.error}
        holders = sorted((one for one in updates if not one.error), key=lambda one: one.held_s)
        for previous, one in pairwise(holders):
            if one.held_s[0] < previous.held_s[1]:
                yield Violation(LOCKS, f"held the lock together with {previous}", one)
            elif one.content != previous.record and one.content not in failed:
                yield Violation(LOCKS, f"did not read what the previous holder wrote: {previous}", one)
        for one in self._operations:
            is_final = one.actor < 0 and one.name == "read" and one.path == COUNTER and not one.error
            if is_final and holders and one.content not in {holders[-1].record, *failed}:
                yield Violation(BYTES, f"lacks the last update: {holders[-1]}", one)

    # --- bucket policies

    def policies(self) -> Iterator[Violation]:
        """An anonymous request is answered if the policy allows it, and only then. Even "missing" is an answer."""
        changes = [one for one in self._operations if one.grant or (one.via == EVENT and one.name in LOSSES)]
        for one in self._operations:
            if one.via != ANONYMOUS or one.name not in ("read", "list", "put", "delete"):
                continue
            key, grants = one.path.partition("/")[2], _possible_grants(changes, one)
            if one.name in ("put", "delete"):
                allows = [key.startswith(grant.writable) for grant in grants]
                if all(allows) if one.error is Error.DENIED else not (one.error or any(allows)):
                    yield Violation(POLICIES, f"was {'denied' if one.error else 'accepted'} under {grants}", one)
                continue
            allows = [key.startswith(grant.prefixes) if key else grant.may_list for grant in grants]
            may_know = any(allows) or (one.error is Error.MISSING and any(grant.may_list for grant in grants))
            if one.error in (Error.NONE, Error.MISSING) and not may_know:
                yield Violation(POLICIES, f"was answered under {grants}", one)
            elif one.error is Error.DENIED and all(allows):
                # Without the right to list, a missing key is denied too.
                may_be_missing = key and ABSENT in self._files_at(one.path, one, one.begun_s)
                if not may_be_missing or all(grant.may_list for grant in grants):
                    yield Violation(POLICIES, f"was denied under {grants}", one)

    # --- errors

    def errors(self) -> Iterator[Violation]:
        for one in self._operations:
            if one.error is Error.WRONG or (one.error and one.name == "hold"):
                yield Violation(AGREEMENT, one.message, one)
            elif one.error is Error.PENDING:
                yield Violation(ERRORS, "never returned", one)
            elif one.error and not self._may_fail(one):
                yield Violation(ERRORS, one.message, one)
            elif not one.error and not one.is_permitted and one.style != "sync":
                yield Violation(ERRORS, "succeeded without the rights for it", one)

    def _may_fail(self, one: Operation) -> bool:
        match one.error:
            case Error.LOST:
                return any(other.via == EVENT and other.name in LOSSES for other in self._operations)
            case Error.DENIED:
                return not one.is_permitted or one.via == ANONYMOUS  # see `policies`
            case Error.QUOTA:  # on a mount, any call may have to commit earlier writes
                return self._configuration.has_tight_quota and (
                    one.is_on_mount or (one.is_change and one.name != "delete")
                )
            case Error.MISSING if one.name == "undelete":  # a key's oldest entries expire at its limit of trash
                return self._configuration.has_tight_quota
            case Error.MISSING:
                fresh_s = self._names_fresh_s(one)
                return one.name in ("read", "untag") and ABSENT in self._files_at(one.path, one, fresh_s)
            case Error.CONFLICT:
                return one.name == "read" and self._is_changing(one)
            case Error.UNAVAILABLE if one.is_on_mount and one.message == "ETIMEDOUT" and self._is_hard(one.via):
                return False
            case Error.UNAVAILABLE:
                return (
                    one.ended_s - one.begun_s >= TIMEOUT_S
                    or self._is_during_outage(one)
                    or self._reports_lost_changes(one)
                    or self._meets_revoked_policy(one)
                    or (one.via in ("s3", "web", ANONYMOUS) and one.name == "read" and self._is_changing(one))
                )
        return False

    def _meets_revoked_policy(self, one: Operation) -> bool:
        """The gateway cannot admit an anonymous write again once the masters have refused its cached key."""
        return "key of the bucket policy has changed" in one.message and any(
            other.name == "revoke key" and one.path.startswith(f"{other.path}/") and other.begun_s < one.ended_s
            for other in self._operations
        )

    def _is_hard(self, mount: str) -> bool:
        return "hard" in self._configuration.mounts[mount].options

    def _reports_lost_changes(self, one: Operation) -> bool:
        """A restore rejects what the holders have left unsent. The next `fsync` of a directory reports that, and
        also changes that a quota has delayed until they were superseded."""
        if (one.name, one.message) != ("fsync directory", "EIO"):
            return False
        earlier = [other for other in self._operations if other.ended_s < one.begun_s]
        last = [other for other in earlier if other.kind == one.kind or (other.via == EVENT and other.name in LOSSES)]
        has_cause = self._configuration.has_tight_quota or (bool(last) and last[-1].via == EVENT)
        return has_cause and "close=async" in self._configuration.mounts[one.via].options

    def _is_changing(self, read: Operation) -> bool:
        """Return whether the name or the file may have changed during a read. A mount must keep an open file usable."""
        if read.is_on_mount:
            return len(self._files_at(read.path, read, 0.0)) > 1
        if read.path in LOGS:
            appends = [one for one in self._operations if one.path == read.path and one.record]
            ends = [
                one.ended_s if one.is_committed and not one.error else math.inf
                for one in appends
                if one.begun_s < read.ended_s
            ]
            return read.begun_s < max(ends, default=0.0)
        files = self._files_at(read.path, read, read.begun_s)
        versions = [self._possible(self._contents[file], read, read.begun_s, sees_own=False)[0] for file in files]
        return len(files) > 1 or any(len(possible) > 1 for possible in versions)

    def _is_during_outage(self, one: Operation) -> bool:
        """Only the loss of the masters' quorum excuses an error: the clients must ride out every other fault."""
        begun_s, ended_s = one.begun_s - self._run_log.began_s, one.ended_s - self._run_log.began_s
        return self._configuration.masters == 1 and any(
            fault.overlaps(begun_s, ended_s) and fault.fault.endswith("leader") for fault in self._run_log.moments
        )


def _possible_grants(changes: Sequence[Operation], request: Operation) -> list[Grant]:
    """Return the grants that may apply to a request. A restore ends all of them, because it disables their keys."""
    bucket, grants, uncertain = request.path.partition("/")[0], [Grant()], []
    for one in changes:
        if one.begun_s < request.ended_s and (one.path == bucket or one.via == EVENT):
            if one.error:
                uncertain.append(one.grant)
            elif one.ended_s < request.begun_s - POLICY_DELAY_S:
                grants = [one.grant or Grant()]
            else:
                grants.append(one.grant or Grant())
    return grants + uncertain


def _describe(found: bytes, expected: bytes) -> str:
    pairs = enumerate(zip(found, expected, strict=False))
    offset = next((offset for offset, (one, other) in pairs if one != other), min(len(found), len(expected)))
    return f"{digest(expected)} (differs at {offset})"
