"""Replays the recorded calls of an earlier attempt at a commit, before the next attempt sends new ones.

An attempt can end without a reply to one of its calls, or the daemon can crash during it. The call journal
(`dfs.mount.handover.calls`) then keeps the calls of that attempt. Each of them is *pending* until it is replayed.

To replay a call, this module simply makes it again. The journal intercepts it on its way to the masters, and takes the
first pending call that *matches*: one of the same type and, for a write, the same offset and length. It returns the
recorded reply, which may be an error. If it has no reply, it sends the recorded call, with the original call ID. Each
call therefore takes effect at most once.

There is one exception. If a write to `/a` has failed, and the file is `/b` by now, the error may not apply any more.
The journal skips that call and takes the next match. If there is none, the write to `/b` is sent as a new call.

An attempt goes on with other calls after some errors, such as a conflict. The replay skips those errors too, so that
it reaches the calls that followed.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress

from msgspec.structs import replace

from dfs import errors
from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.commit.changes import Committed
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes


class Replay:
    """The recorded calls of the commit that the current thread is running. A client without a journal has none."""

    def __init__(self, client: MountClient) -> None:
        self._core = client.core
        self._journal = client.journal

    def pending(self) -> list[m.Message]:
        """Return the recorded calls that have not been replayed yet."""
        return [] if self._journal is None else self._journal.pending

    def has_changed_file(self) -> bool:
        """Return whether a call of the running commit has succeeded."""
        return self._journal is not None and self._journal.last_status is not None

    def unrecorded(self) -> AbstractContextManager[None]:
        """Return a context in which the calls of this thread are neither recorded nor taken for recorded ones."""
        return nullcontext() if self._journal is None else self._journal.unrecorded()

    def finish_replacement(self, path: str, attributes: NewAttributes) -> FileStatus | None:
        """Replay the calls that replace the content, until one succeeds. Return its result, or None if none does.

        A call that must be sent again carries `attributes` instead of the recorded ones, which may include a chmod that
        has since returned an error. They play no part in matching.
        """
        for sent in self._unreplayed(m.CommitFile):
            # Unlike a write, it has a fallback after `Unsupported` and `AccessDenied` too (`truncation.by_edits`).
            with suppress(errors.Conflict, errors.LimitExceeded, errors.Unsupported, errors.AccessDenied):
                return self._resend(replace(sent, attributes=attributes), path)
        return None

    def finish_writes(self, path: str, done: Committed) -> tuple[Committed, list[Range]]:
        """Replay the writes. Return the commit's result after them, and the ranges that they have written.

        `done` is the result before them. Its `is_alone` stays true only if no other client can have changed the file.

        Each call holds all changes within its range. A replay therefore does not depend on how the earlier attempt,
        possibly by another release, divided the commit into calls.
        """
        replayed: list[Range] = []
        for sent in self._unreplayed(m.WriteRange):
            try:
                status = self._resend(sent, path)
            except errors.Conflict, errors.LimitExceeded:  # a later call may have written the range instead
                done = Committed(done.status, is_alone=False)
            else:
                # If the write expected the revision that the previous call made, no other client wrote in between.
                done = Committed(status, is_alone=done.is_alone and sent.version == done.status.version)
                length = sum(extent.length for extent in sent.extents)
                replayed.append((sent.offset, length))
        return done, replayed

    def _unreplayed[T: m.Message](self, kind: type[T]) -> Iterator[T]:
        """Yield the pending calls of one type, while the caller replays them.

        One replay consumes several pending calls if the journal skips some after a rename. Each call is therefore
        checked when its turn comes.
        """
        for sent in self.pending():
            if isinstance(sent, kind) and any(sent is call for call in self.pending()):
                yield sent

    def _resend(self, sent: m.CommitFile | m.WriteRange, path: str) -> FileStatus:
        """Make a recorded call again, for the journal to intercept.

        The new ID `call` reaches the masters only if the journal skips every match. The call is then valid only for the
        revision that it names, not for later ones, because other clients may have written since.
        """
        reply = self._core.change(lambda call: replace(sent, call=call, path=path, accepts_later=False), m.StatReply)
        return reply.status
