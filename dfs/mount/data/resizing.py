"""Truncates or extends an open file.

Each change of the size is first buffered, like a write. The first matching row decides when it is committed
(`_must_commit`). If a commit that is due at once fails, dfs.mount.commit.machine.truncations decides whether the change
is undone.

| Case | Example | Committed |
| --- | --- | --- |
| No close will follow (`is_immediate`) | truncate(2) by path | At once |
| It empties the file, and `may_delay_truncation` agrees | `O_TRUNC` | *Delayed* until the new data is committed |
| It removes stored bytes | 100 bytes are stored; truncate to 20 | At once |
| It must also remove another client's bytes (`ahead`) | See below | At once |
| Any other | An extension | Later, with the data |

The *base* is the committed revision on which the uncommitted changes lie. A later revision that these changes keep from
becoming the base is *ahead*. For example:

1. A program writes 50 bytes to an empty file. They are not committed yet.
2. Another client stores 100 bytes. That revision is ahead, and the base is still empty.
3. The program truncates to 20. That removes no byte of the base, so the commit only writes 20 bytes, and 100 remain.
4. The base now has 100 bytes, so `_truncate_again` can remove the last 80.

dfs.mount.commit defines the other terms.
"""

from enum import Enum, auto
from typing import NamedTuple

from dfs.errors import DfsError, DiskFull, NotEnoughServers, QuotaExceeded
from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import machine, rules
from dfs.mount.commit.lost_revisions import is_distant
from dfs.mount.commit.state import Savepoint
from dfs.mount.data.content import Content
from dfs.mount.data.writing import check_quotas, check_size
from dfs.mount.layout import Layout
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


class _Request(NamedTuple):
    """A change of the size; see `truncate`."""

    size: int
    layout: Layout | None
    draft: bytes
    is_immediate: bool
    is_resent: bool
    ahead: FileStatus | None  # see `_revision_ahead`; None for an extension

    def expects_commit(self, layers: Layers) -> bool:
        """Return, before the change is buffered, whether to prepare for a commit. It may still be delayed."""
        if self.is_immediate or self.ahead is not None:
            return True
        return self.size < layers.dirty.kept  # `kept`: the bytes of the base that still remain


class _Kind(Enum):
    """How a change of the size was buffered."""

    DELAYED = auto()  # it has made the revision in `layout` the base, so no revision is ahead any more
    REMOVES_STORED_BYTES = auto()
    KEEPS_STORED_BYTES = auto()


class _Buffered(NamedTuple):
    kind: _Kind
    savepoint: Savepoint | None  # undoes the change if its commit fails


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
    assert layout is None or size == 0

    # 1. Refuse what cannot be stored, and finish the earlier changes that are in the way.
    check_size(content, size)
    if not is_immediate and not is_resent:
        check_quotas(content, size)
    _settle_earlier_changes(content, size, layout, is_immediate=is_immediate)

    # 2. Change the size in the buffers.
    ahead = _revision_ahead(content, layout) if size <= content.layers.size else None
    request = _Request(size, layout, draft, is_immediate=is_immediate, is_resent=is_resent, ahead=ahead)
    buffered = _buffer_in_order(content, request)

    # 3. Commit, unless that can wait.
    if _must_commit(request, buffered.kind):
        _commit_truncation(content, buffered.savepoint)
        if ahead is not None and buffered.kind is not _Kind.DELAYED:
            _truncate_again(content, request, ahead)

    # 4. An empty file starts a rewrite, and its earlier losses no longer matter.
    if size == 0:
        record_empty(content)
        content.services.abandoned.forget(content.node.inode)


def _must_commit(request: _Request, kind: _Kind) -> bool:
    """Return whether a buffered change is committed before its call returns."""
    if request.is_immediate:
        return True
    if kind is _Kind.DELAYED:
        return False
    return kind is _Kind.REMOVES_STORED_BYTES or request.ahead is not None


def _truncate_again(content: Content, request: _Request, ahead: FileStatus) -> None:
    """Truncate once more if the commit has left the other client's bytes beyond the new size.

    The revision that was ahead is now a part of the base, so this truncation removes stored bytes, and needs no third.
    """
    content.update_unchecked(ahead)
    if content.layers.size != request.size:
        truncate(content, request.size, is_immediate=True, is_resent=request.is_resent)


def record_empty(content: Content) -> None:
    """Tell the state machine that a program has created or emptied the file."""
    commit = content.get_commit()
    with content.layers.lock:
        commit.report(machine.Emptied())


def merge_before_resize(content: Content, size: int, status: FileStatus) -> None:
    """Commit if `status` is ahead, so that the truncation that follows takes one commit and can be undone."""
    if not status.size or revision_of(status) <= revision_of(content.layers.base):
        return
    try:
        content.commit()
    except DiskFull, NotEnoughServers, QuotaExceeded:  # a program may truncate what cannot be stored
        if size >= content.size:
            raise
    content.update_unchecked(status)  # the commit may have failed, or repeated a call whose result precedes `status`


def _settle_earlier_changes(content: Content, size: int, layout: Layout | None, *, is_immediate: bool) -> None:
    """Commit or give up the changes that cannot share a commit with a truncation."""
    layers = content.layers
    # An undo restores the whole savepoint, so the commit of an extension must not also store earlier data.
    extends_dirty_file = is_immediate and layers.has_ranges and size > layers.size
    if layers.appended.data or extends_dirty_file:
        content.commit()
    if layout is None:  # a delayed truncation drops failed changes instead
        content.settle()
    elif is_distant(layers.base, layout.status):  # the masters may have been restored between these revisions
        content.check_lost()


def _revision_ahead(content: Content, layout: Layout | None) -> FileStatus | None:
    """Return a later revision with data that the uncommitted changes have kept from becoming the base."""
    layers = content.layers
    with layers.lock:
        latest = layers.ahead if layout is None else layout.status
        if latest is None or not latest.size or revision_of(latest) <= revision_of(layers.base):
            return None
        return latest


def _buffer_in_order(content: Content, request: _Request) -> _Buffered:
    """Buffer a truncation, after the commit in flight if it depends on that commit's result.

    There are two reasons to wait, which differ if the commit in flight stays unanswered:

    - The truncation needs a commit of its own. It then raises here: once buffered, it would fail, and yet take effect
      later.
    - It should start from the later revision in `layout`. It is then buffered all the same.
    """
    commit = content.get_commit()
    layers = content.layers
    layout = request.layout
    with layers.lock:
        expects_commit = request.expects_commit(layers)
        has_later_layout = layout is not None and revision_of(layout.status) > revision_of(layers.base)
        if not expects_commit and not has_later_layout:
            return _buffer(content, request)
    with commit.lock:
        try:
            if layers.frozen is not None:
                commit.finish_frozen()
        except DfsError:
            is_unanswered = layers.frozen is not None  # after any other failure, the ranges are dirty again
            if expects_commit and is_unanswered:
                raise
        with layers.lock:
            if layout is not None:  # matters only if that commit is still unanswered
                commit.report(machine.TruncatingBehindCommit(layout))
            return _buffer(content, request)


def _buffer(content: Content, request: _Request) -> _Buffered:
    """Apply a truncation to the layers, and tell the state machine which kind it is."""
    commit = content.get_commit()
    layers = content.layers
    assert layers.lock.locked()
    size = request.size
    commit.require_usable()
    savepoint = _savepoint(content) if request.expects_commit(layers) and not request.is_resent else None

    if request.layout is not None and rules.may_delay_truncation(commit.state, layers, request.layout):
        commit.report(machine.TruncationDelayed(request.layout))
        kind = _Kind.DELAYED
    elif rules.removes_stored_bytes(commit.state, layers, size):
        commit.report(machine.TruncationDue())
        kind = _Kind.REMOVES_STORED_BYTES
    else:
        kind = _Kind.KEEPS_STORED_BYTES

    if size != layers.dirty.size:  # a new change, of whose failure no program has been told
        content.is_failure_reported = False
    if rules.extends_late_changes(commit.state, layers, size) and content.services.has_writers(content.node):
        commit.report(machine.Written())  # a running program continues the failed changes of a closed file
    layers.truncate(size, request.draft)
    return _Buffered(kind, savepoint)


def _savepoint(content: Content) -> Savepoint | None:
    """Return what undoes a truncation, or None if a commit in flight rules that out."""
    layers = content.layers
    if layers.is_in_flight:
        return None
    return Savepoint(
        state=content.get_commit().state,
        base=layers.base,
        ranges=layers.dirty.copy(),
        new=layers.queued_attributes,
        mtime_ns=layers.mtime_ns,
        change_count=layers.change_count,
        committed_revision=content.node.committed_revision,
    )


def _commit_truncation(content: Content, savepoint: Savepoint | None) -> None:
    """Commit a truncation, or raise. If the commit stores it, but fails to store earlier writes, do not raise."""
    commit = content.get_commit()
    layers = content.layers
    with commit.lock:
        shortens_base = layers.dirty.kept < layers.base.size
        try:
            content.commit()
        except DfsError as error:
            with layers.lock:
                if shortens_base and rules.is_cut_stored(commit.state, layers):
                    content.is_failure_reported = False  # the next close or fsync reports the error
                    return
                revision = content.node.committed_revision
                commit.report(machine.TruncationFailed(error=error, saved=savepoint, committed_revision=revision))
                content.expire()
            raise
