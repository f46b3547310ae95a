"""Truncates or extends an open file.

An extension is buffered like a write. A truncation that removes stored bytes is committed before its call returns, and
is undone if that fails. The exception is a truncation to size 0 of a known revision, as by `O_TRUNC`: it is *delayed*,
and committed with the data that follows it. dfs.mount.commit.truncation merges it with what others write meanwhile.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from dfs.errors import DfsError, DiskFull, NotEnoughServers, QuotaExceeded
from dfs.mount.commit import machine, rules
from dfs.mount.commit.lost_revisions import is_distant
from dfs.mount.commit.state import Savepoint
from dfs.mount.data.content import Content
from dfs.mount.data.writing import check_quotas, check_size
from dfs.mount.layout import Layout
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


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

    `layout`: the current revision, fetched for this call. It allows a truncation to size 0 to be delayed.
    `is_immediate`: commit in any case, because no close will follow.
    `is_resent`: the previous daemon may have begun it, so it cannot be undone.
    """
    commit = content.prepare_changes()
    layers = content.layers
    check_size(content, size)
    if not is_immediate and not is_resent:
        check_quotas(content, size)
    _settle_earlier_changes(content, size, layout, is_immediate=is_immediate)

    hidden = _hidden_revision(content, layout) if size <= layers.size else None
    may_commit = is_immediate or hidden is not None
    with _locked_after_running_commit(content, size, layout, may_commit=may_commit):
        commit.require_usable()
        may_need_undo = not is_resent and (may_commit or size < layers.dirty.kept)
        saved = _savepoint(content) if may_need_undo else None
        if size == 0 and layout is not None and rules.may_delay_truncation(commit.state, layers, layout):
            commit.report(machine.TruncationDelayed(layout))
            hidden = None  # it is the base now
            must_commit = is_immediate
        elif rules.removes_stored_bytes(commit.state, layers, size):
            commit.report(machine.TruncationDue())
            must_commit = True
        else:
            must_commit = may_commit
        _buffer_truncation(content, size, draft)

    if must_commit:
        _commit_truncation(content, saved)
    if hidden is not None:  # that commit has merged the shortened changes with it
        content.take_in(hidden)
        if layers.size != size:
            truncate(content, size, is_immediate=True, is_resent=is_resent)
    if size == 0:
        record_empty(content)
        content.services.abandoned.forget(content.node.inode)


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
    if size or layout is None:  # otherwise the truncation drops the failed changes
        content.settle()
    if layout is not None and is_distant(layers.base, layout.status):
        content.check_lost()


def _hidden_revision(content: Content, layout: Layout | None) -> FileStatus | None:
    """Return a later revision with data that the uncommitted changes have kept from becoming the base."""
    layers = content.layers
    with layers.lock:
        latest = layers.ahead if layout is None else layout.status
        if latest is None or not latest.size or revision_of(latest) <= revision_of(layers.base):
            return None
        return latest


@contextmanager
def _locked_after_running_commit(
    content: Content, size: int, layout: Layout | None, *, may_commit: bool
) -> Iterator[None]:
    """Lock the layers for a truncation, after the running commit if the truncation depends on its result.

    A truncation that is committed now must wait for it, or raise: behind an unanswered commit it would fail, and yet
    take effect later. If `layout` only has a later revision than the base, try to finish the commit, so that the
    truncation can start from there.
    """
    commit = content.prepare_changes()
    layers = content.layers
    with layers.lock:
        must_finish = may_commit or size < layers.dirty.kept
        is_behind = layout is not None and revision_of(layout.status) > revision_of(layers.base)
        if not must_finish and not is_behind:
            yield
            return
    with commit.lock:
        try:
            if layers.frozen is not None:
                commit.finish_frozen()
        except DfsError:
            if must_finish and layers.frozen is not None:
                raise
        with layers.lock:
            if layout is not None:
                commit.report(machine.TruncatingBehindCommit(layout))
            yield


def _savepoint(content: Content) -> Savepoint | None:
    """Return what undoes a truncation, or None if a commit in flight rules that out."""
    layers = content.layers
    assert layers.lock.locked()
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


def _buffer_truncation(content: Content, size: int, draft: bytes) -> None:
    commit = content.prepare_changes()
    layers = content.layers
    if size != layers.dirty.size:
        content.is_failure_reported = False
    if rules.extends_late_changes(commit.state, layers, size) and content.services.has_writers(content.node):
        commit.report(machine.Written())
    layers.truncate(size, draft)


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
