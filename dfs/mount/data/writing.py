"""Takes a program's write or append into the buffers of an open file, or refuses it.

The write is acknowledged as soon as it is buffered, and the mount keeps it until it is committed. What a commit would
refuse must therefore be refused here: a size beyond the cluster's limit or a quota, and data for which there is no
memory (dfs.mount.commit.refusals). dfs.mount.buffers.memory defines *scarce*, *full* and *exhausted*, and
dfs.mount.commit the other terms.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from dfs.errors import DfsError, DiskFull, LimitExceeded, QuotaExceeded
from dfs.mount.commit import machine
from dfs.mount.commit.state import Phase
from dfs.mount.data.content import Content
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.runtime.log import get_logger

FIRST_WRITE_WAIT_S: Final = 1.0  # for the current revision of an emptied file

log = get_logger(__name__)


def write(content: Content, offset: int, data: memoryview, draft: bytes = b"", *, is_mapped: bool = False) -> None:
    """Buffer a write. If the memory is full, commit, and raise the commit's error.

    `draft` identifies the file handle; see `DirtyRanges.attribute_to`.
    `is_mapped`: the data comes from a mapping, so it is already acknowledged and no quota refuses it early. It is not
    committed before the reply even if the descriptor is closed, so programs need `msync`. The kernel sends scattered
    pages in many requests and does not mark the last, so 2,000 pages would take about 300 Raft entries instead of two.
    """
    commit = content.get_commit()
    layers = content.layers
    services = content.services
    end = offset + len(data)
    check_size(content, end)

    # Bring the file to the state to which the write applies.
    if layers.appended.data:  # it has no offset until it is committed
        content.commit()
    state = commit.state
    if state.phase is Phase.LATE:  # an earlier writer has left failed changes, which may be superseded by now
        _update_before_write(content)
        content.settle()
        state = commit.state
    if state.history.empty_revision and not layers.has_ranges:  # the first write to an emptied file
        _update_before_write(content)

    # Refuse what could not be stored.
    is_first_overwrite = not is_mapped and not layers.has_ranges and offset < layers.base.size
    if is_first_overwrite and services.memory.is_scarce:  # in a versioned directory, even that uses up quota
        services.refusals.check_rewrite(content.node)
    _require_room(content, 0 if is_mapped else end)  # an end of 0 skips the check of the quotas

    with layers.lock:
        if commit.state.phase is not Phase.NORMAL:
            commit.require_usable()
            commit.report(machine.Written())
        layers.write(offset, data, draft)
        content.written_size += len(data)
        content.is_failure_reported = False
        is_chunk_full = layers.dirty.written >= services.chunk_size

    # A full chunk is committed in the background. After a failure, the writer waits instead, and gets the error.
    if services.memory.is_full or (is_chunk_full and content.has_failed):
        content.commit()
    elif is_chunk_full:
        commit.commit_chunk_in_background()


def _update_before_write(content: Content) -> None:
    """Learn what other clients have stored before this write, if the masters answer soon.

    Two cases need this:

    - The commit of an emptied file moves the appends of other clients behind its data. It must not move those that
      preceded the write.
    - If another client's revision has superseded failed changes, the write must not revive them.
    """
    services = content.services
    if content.is_current or not services.nodes.freshness.is_tracked(time.monotonic()):  # untracked: an outage
        return
    executor = ThreadPoolExecutor(1, "dfs-mount-lookup")  # the shared threads may all be busy with commits
    asked_s = time.monotonic()
    reply = executor.submit(services.client.lookup, content.node.path)
    executor.shutdown(wait=False)
    with suppress(DfsError, TimeoutError):
        content.update(reply.result(FIRST_WRITE_WAIT_S), asked_s)


def append(content: Content, data: memoryview, request: int = 0, thread: int = 0) -> None:
    """Buffer the O_APPEND write with the FUSE ID `request`. After an error, none of its data is buffered."""
    commit = content.get_commit()
    layers = content.layers
    check_size(content, content.size + len(data))
    if not layers.appended.is_continued_by(thread):  # the kernel splits large writes; check only the first part
        _require_room(content, content.size + len(data))
    while True:
        with layers.lock:
            commit.require_usable()
            if _may_buffer_append(content, len(data), thread):
                layers.append(data, request, thread)
                content.is_failure_reported = False
                return
            # The kernel runs one append at a time, so the previous one has ended, and the commit need not wait for it.
            layers.appended.expect_rest(0, thread)
        content.commit()


def _may_buffer_append(content: Content, size: int, thread: int) -> bool:
    """Return whether an append needs no commit first. The parts of one write stay together, even without room."""
    appended = content.layers.appended
    if content.layers.has_ranges:
        return False
    if not appended.data or appended.is_continued_by(thread):
        return True
    return appended.has_room(size) and not content.services.memory.is_full


# --- limits ---------------------------------------------------------------------------------------------------------


def check_size(content: Content, size: int) -> None:
    """Refuse a size now that the masters would refuse at the commit."""
    base = content.layers.base
    if size * base.replication > SIZE_TOTAL_MAX and size > base.size:
        raise LimitExceeded(f"{content.node.shown_path!r} would exceed {SIZE_TOTAL_MAX} bytes, including replicas")


def _require_room(content: Content, end: int) -> None:
    """Raise unless the quotas and the mount's memory can take a write that ends at this offset."""
    check_quotas(content, end)
    memory = content.services.memory
    if content.has_failed:  # retry the commit before the file takes more memory; its error fails the write
        with content.layers.lock:
            held_size = content.layers.written
        is_memory_needed = held_size > 0 and (memory.is_full or memory.is_scarce)
        if held_size >= content.services.chunk_size or is_memory_needed:
            content.commit()
    if memory.is_exhausted:
        _refuse_if_commits_failed(content)


def admit_rewrite(content: Content) -> None:
    """Raise before a program empties the file, if the mount would refuse the data that follows."""
    if content.has_failed or not content.size:  # the truncation frees memory, or removes nothing
        return
    content.services.refusals.check_rewrite(content.node)
    if content.services.memory.is_nearly_exhausted:
        _refuse_if_commits_failed(content)


def _refuse_if_commits_failed(content: Content) -> None:
    """Raise if failed commits hold the memory that is used up. Otherwise the running commits will free it."""
    failed_count = len(content.services.failed) + len(content.services.copies.waiting)
    if failed_count:
        log.error("mount_memory_exhausted", path=content.node.shown_path, failed_files=failed_count)
        raise DiskFull("the mount's memory is full of data that cannot be committed")


def check_quotas(content: Content, size: int) -> None:
    """Raise `QuotaExceeded` if the file must not grow to this size. An uncommitted `O_TRUNC` is then undone too."""
    if size <= content.layers.size or (size <= content.granted_size and not content.has_failed):
        return
    try:
        _check_growth(content, size)
    except QuotaExceeded as error:
        content.get_commit().cancel_rewrite(error)
        raise


def _check_growth(content: Content, size: int) -> None:
    layers = content.layers
    refusals = content.services.refusals
    growth = _growth(content, size)
    if growth <= 0 or not refusals.is_check_due(content.node, growth):
        return
    # The masters may already count the data of a running commit, so the growth is exact only between commits.
    was_committing = layers.is_in_flight
    try:
        granted = refusals.check_growth(content.node, growth, layers.base.replication)
    except QuotaExceeded:
        is_exact = not was_committing and _growth(content, size) == growth and layers.frozen is None
        if is_exact:
            raise
        with content.get_commit().lock:  # waits for the running commit
            granted = refusals.check_growth(content.node, _growth(content, size), layers.base.replication)
    content.granted_size = size + granted


def _growth(content: Content, size: int) -> int:
    """Return by how much a size exceeds that of the latest known revision."""
    latest = content.layers.ahead or content.layers.base
    return size - latest.size
