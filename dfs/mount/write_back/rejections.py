"""The rejected changes that have not been reported to programs yet. They are in the handover state.

The masters can reject a deferred change, for example if they have revoked the mount's delegation and another client has
changed the same entry. The program was already told that the change succeeded, so a later request must fail instead.

A rejection leaves a *mark* on each *subject* that it concerns: inodes, sessions (see setsid(2)) and the whole mount. A
FUSE request fails if one of its subjects has a mark, and removes that mark (dfs.mount.handlers.rejections). The
daemon's own work never removes one. While a file or one of its writers has a mark, its dirty data may depend on a
rejected change, and is saved in the trash instead of committed.
"""

import threading
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from dfs.errors import Fenced
from dfs.mount.cache.nodes import Nodes
from dfs.mount.fuse.protocol import RESENT
from dfs.mount.handover.formats import REJECTIONS
from dfs.mount.handover.state import HandoverState
from dfs.mount.write_back.queue import Queued

REMEMBERED_MAX: Final = 20_000  # marks, and revisions; the oldest are forgotten
FAILED_REQUESTS_MAX: Final = 64  # as many as can be unanswered when a daemon dies

type Subject = tuple[str, int]  # a kind and an ID
SESSION: Final = "session"  # of a process that made a rejected change
INODE: Final = "inode"  # of a changed entry, or of a directory above it
WHOLE_MOUNT: Final[Subject] = ("mount", 0)


class _Note(msgspec.Struct, array_like=True):
    """The handover record of `Rejections`."""

    marks: tuple[Subject, ...] = ()
    versions: tuple[int, ...] = ()  # `Rejections.revisions`
    failed_requests: tuple[int, ...] = ()


class Rejections:
    """The marks, and the revisions of the rejected changes. Thread-safe.

    `marks` and `revisions` are dictionaries that serve as ordered sets. They are replaced, never changed, so reads need
    no lock.
    """

    def __init__(self, handover: HandoverState, nodes: Nodes) -> None:
        self._handover = handover
        self._nodes = nodes
        self._lock = threading.Lock()
        self._slot: int | None = None
        note = _Note()
        if (record := next(handover.latest(REJECTIONS), None)) is not None:
            note = msgspec.msgpack.decode(record.body, type=_Note)
            self._slot = record.slot
        self.marks = dict.fromkeys(note.marks)
        self.revisions = dict.fromkeys(note.versions)  # programs have seen these, but the masters never stored them
        # The FUSE requests that have removed a mark. If the daemon dies before it replies, the kernel resends such a
        # request with the bit `RESENT` in its ID, and it must fail again although the mark is gone.
        self._failed_requests = note.failed_requests

    def add(self, rejected: Sequence[Queued]) -> None:
        """Mark the subjects of rejected changes, and remember the revisions that they would have created."""
        sessions = {session for queued in rejected for session in queued.sessions}
        marks = [(INODE, inode) for inode in self._inodes_concerned(rejected)]
        marks += [(SESSION, session) for session in sessions]
        marks.append(WHOLE_MOUNT)
        revisions = [queued.change.number for queued in rejected if queued.change.number]
        with self._lock:
            self.marks = dict.fromkeys([*self.marks, *marks][-REMEMBERED_MAX:])
            self.revisions = dict.fromkeys([*self.revisions, *revisions][-REMEMBERED_MAX:])
            self._save()

    def _inodes_concerned(self, rejected: Sequence[Queued]) -> set[int]:
        """Return the inodes of the changed entries, and of the directories above them."""
        inodes: set[int] = set()
        for queued in rejected:
            for directory, _name, inode in queued.entries:
                inodes.add(directory)
                inodes.add(inode)
        nodes = [node for node in map(self._nodes.by_number, inodes) if node is not None]
        inodes.update({ancestor.inode for node in nodes for ancestor in node.lineage()})
        return inodes

    def is_marked(self, inode: int | None, sessions: Iterable[int]) -> bool:
        """Return whether a file or one of these sessions has a mark."""
        marks = self.marks
        if not marks:
            return False
        return (INODE, inode) in marks or any((SESSION, session) in marks for session in sessions)

    def require_unmarked(self, inode: int | None, sessions: Iterable[int]) -> None:
        """Raise `Fenced` if `is_marked`, and leave the marks."""
        if self.is_marked(inode, sessions):
            raise _error()

    def report(self, request: int, subjects: Iterable[Subject]) -> None:
        """Remove the marks of a request's subjects, and raise `Fenced` if it had any, also when it is resent."""
        with self._lock:
            marked = self.marks.keys() & subjects
            if marked:
                self.marks = {subject: None for subject in self.marks if subject not in marked}
                self._failed_requests = (*self._failed_requests, request | RESENT)[-FAILED_REQUESTS_MAX:]
                self._save()
            if marked or request in self._failed_requests:
                raise _error()

    def _save(self) -> None:
        assert self._lock.locked()
        note = _Note(marks=tuple(self.marks), versions=tuple(self.revisions), failed_requests=self._failed_requests)
        self._slot = self._handover.replace(self._slot, REJECTIONS, key=0, value=note)


def _error() -> Fenced:
    return Fenced("the masters have rejected deferred changes; see mount_change_rejected in the log of the mount")
