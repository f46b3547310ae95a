"""Truncates or extends an open file.

Each change of the size is first buffered, like a write. What follows depends on the change:

- An extension, or a truncation that removes only uncommitted bytes, waits for the next commit.
- A truncation that removes stored bytes is committed before its call returns, and is undone if that fails.
- The exception is a truncation to size 0, as by `O_TRUNC`. It is *delayed*: it is committed with the data that follows
  it, and dfs.mount.commit.truncation merges it with what other clients write meanwhile.

dfs.mount.commit defines the terms.
"""

from typing import NamedTuple

from dfs.errors import DfsError, DiskFull, NotEnoughServers, QuotaExceeded
from dfs.mount.commit import machine, rules
from dfs.mount.commit.lost_revisions import is_distant
from dfs.mount.commit.state import Savepoint
from dfs.mount.data.content import Content
from dfs.mount.data.writing import check_quotas, check_size
from dfs.mount.layout import Layout
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


class _Request(NamedTuple):
    """The arguments of `truncate`."""

    size: int
    layout: Layout | None
    draft: bytes
    is_resent: bool
    wants_commit: bool  # even if it removes no byte of the base


class _Buffered(NamedTuple):
    """What a truncation in the buffers has turned out to be."""

    is_delayed: bool
    removes_stored_bytes: bool
    saved: Savepoint | None  # undoes it if its commit fails


def truncate(
    content: Content,
    size: int,
    layout: Layout | None = None,
    *,
    draft: bytes = b"",
    is_immediate: bool = False,
    is_resent: bool = False,
) -> None:
    """Shorten the file, or extend it with zeros. The mtime changes even if the size does not.

    `layout`: only for size 0, the current revision with its extents. Without it, the truncation cannot be delayed.
    `draft`: identifies the writer to a versioned directory (dfs.mount.remote.drafts).
    `is_immediate`: commit in any case, because no close will follow.
    `is_resent`: the previous daemon may have begun it, so it cannot be undone.
    """
    content.prepare_changes()
    check_size(content, size)
    if not is_immediate and not is_resent:
        check_quotas(content, size)
    _settle_earlier_changes(content, size, layout, is_immediate=is_immediate)

    # A truncation must also remove what another client has stored in a revision that is not the base yet.
    hidden = _hidden_revision(content, layout) if size <= content.layers.size else None
    request = _Request(size, layout, draft, is_resent=is_resent, wants_commit=is_immediate or hidden is not None)
    buffered = _buffer_in_order(content, request)

    if buffered.is_delayed:  # it has made the latest revision the base, so nothing is hidden any more
        if is_immediate:
            _commit_truncation(content, buffered.saved)
    elif buffered.removes_stored_bytes or request.wants_commit:
        _commit_truncation(content, buffered.saved)
        if hidden is not None:
            _truncate_merged(content, request, hidden)

    if size == 0:
        record_empty(content)
        content.services.abandoned.forget(content.node.inode)


def _truncate_merged(content: Content, request: _Request, hidden: FileStatus) -> None:
    """Repeat a truncation if its commit has merged the changes with a hidden revision of another size.

    That happens if the truncation has removed only uncommitted bytes, so that the commit had none to send.
    """
    content.take_in(hidden)
    if content.layers.size != request.size:
        truncate(content, request.size, is_immediate=True, is_resent=request.is_resent)


def record_empty(content: Content) -> None:
    """Order the next writes of an empty file before the appends of other clients, as after a delayed truncation."""
    commit = content.prepare_changes()
    with content.layers.lock:
        commit.report(machine.Emptied())


def merge_before_resize(content: Content, size: int, status: FileStatus) -> None:
    """Commit the changes that hide a later revision, so that a truncation takes one commit and can be undone."""
    if not status.size or revision_of(status) <= revision_of(content.layers.base):
        return
    try:
        content.commit()
    except DiskFull, NotEnoughServers, QuotaExceeded:  # a program may truncate what cannot be stored
        if size >= content.size:
            raise
    content.take_in(status)  # also after an error: a replayed commit returns an earlier revision


def _settle_earlier_changes(content: Content, size: int, layout: Layout | None, *, is_immediate: bool) -> None:
    """Commit or give up the changes that cannot share a commit with a truncation."""
    layers = content.layers
    # A refused extension could not be undone if its commit had stored earlier data.
    extends_dirty_file = is_immediate and layers.has_ranges and size > layers.size
    if layers.appended.data or extends_dirty_file:
        content.commit()
    will_drop_changes = size == 0 and layout is not None
    if not will_drop_changes:
        content.settle()
    if layout is not None and is_distant(layers.base, layout.status):  # a restore may lie between them
        content.check_lost()


def _hidden_revision(content: Content, layout: Layout | None) -> FileStatus | None:
    """Return a later revision with data that the uncommitted changes have kept from becoming the base."""
    layers = content.layers
    with layers.lock:
        latest = layers.ahead if layout is None else layout.status
        if latest is None or not latest.size or revision_of(latest) <= revision_of(layers.base):
            return None
        return latest


def _buffer_in_order(content: Content, request: _Request) -> _Buffered:
    """Buffer a truncation, after the commit in flight if it depends on that commit's result.

    A truncation that is committed now must wait, or raise: behind an unanswered commit it would fail, and yet take
    effect later. A delayed one only tries to finish the commit, so that it can start from the later revision `layout`.
    """
    commit = content.prepare_changes()
    layers = content.layers
    layout = request.layout
    with layers.lock:
        must_wait = request.wants_commit or request.size < layers.dirty.kept
        has_later_layout = layout is not None and revision_of(layout.status) > revision_of(layers.base)
        if not must_wait and not has_later_layout:
            return _buffer(content, request)
    with commit.lock:
        try:
            if layers.frozen is not None:
                commit.finish_frozen()
        except DfsError:
            is_unanswered = layers.frozen is not None  # after any other failure, the ranges are dirty again
            if must_wait and is_unanswered:
                raise
        with layers.lock:
            if layout is not None:
                commit.report(machine.TruncatingBehindCommit(layout))
            return _buffer(content, request)


def _buffer(content: Content, request: _Request) -> _Buffered:
    """Apply a truncation to the layers, and tell the state machine which kind it is."""
    commit = content.prepare_changes()
    layers = content.layers
    assert layers.lock.locked()
    size = request.size
    commit.require_usable()
    may_be_committed = request.wants_commit or size < layers.dirty.kept
    saved = _savepoint(content) if may_be_committed and not request.is_resent else None

    is_delayed = False
    removes_stored_bytes = False
    if size == 0 and request.layout is not None and rules.may_delay_truncation(commit.state, layers, request.layout):
        commit.report(machine.TruncationDelayed(request.layout))
        is_delayed = True
    elif rules.removes_stored_bytes(commit.state, layers, size):
        commit.report(machine.TruncationDue())
        removes_stored_bytes = True

    if size != layers.dirty.size:  # a new change, of whose failure no program has been told
        content.is_failure_reported = False
    if rules.extends_late_changes(commit.state, layers, size) and content.services.has_writers(content.node):
        commit.report(machine.Written())
    layers.truncate(size, request.draft)
    return _Buffered(is_delayed=is_delayed, removes_stored_bytes=removes_stored_bytes, saved=saved)


def _savepoint(content: Content) -> Savepoint | None:
    """Return what undoes a truncation, or None if a commit in flight rules that out."""
    layers = content.layers
    if layers.is_in_flight:
        return None
    return Savepoint(
        state=content.prepare_changes().state,
        base=layers.base,
        ranges=layers.dirty.copy(),
        new=layers.new,
        mtime_ns=layers.mtime_ns,
        change_count=layers.change_count,
        committed_revision=content.node.committed_revision,
    )


def _commit_truncation(content: Content, saved: Savepoint | None) -> None:
    """Commit a truncation, or raise. It has succeeded if only the data that precedes it could not be stored."""
    commit = content.prepare_changes()
    layers = content.layers
    with commit.lock:
        was_cut = layers.dirty.kept < layers.base.size
        try:
            content.commit()
        except DfsError as error:
            with layers.lock:
                if was_cut and rules.is_only_data_left(commit.state, layers):
                    content.is_failure_reported = False  # the next close or fsync reports the data
                    return
                revision = content.node.committed_revision
                commit.report(machine.TruncationFailed(error=error, saved=saved, committed_revision=revision))
                content.expire()
            raise
