"""What can happen to an open file. An action calls what its handler in dfs.mount.handlers calls.

An action that is not possible in a state raises `Impossible` before it changes anything.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from dfs import errors
from dfs.mount.commit import machine
from dfs.mount.data import ordered_attributes, resizing, writing
from dfs.mount.layout import Layout
from tests.support.mount.commit_search.choices import require
from tests.support.mount.commit_search.oracle import UNTRACKED
from tests.support.mount.commit_search.snapshots import QUEUED_MTIME
from tests.support.mount.commit_search.world import World

type Action = Callable[[World], None]


class Impossible(Exception):
    """The action's precondition does not hold."""


def _only_if(condition: object) -> None:
    if not condition:
        raise Impossible


# --- programs change the file ---------------------------------------------------------------------------------------


def write_first_byte(world: World) -> None:
    _only_if(world.has_writer)
    world.write(offset=0)


def write_second_byte(world: World) -> None:
    _only_if(world.has_writer)
    world.write(offset=1)


def append(world: World) -> None:
    _only_if(world.has_writer)
    _only_if(max(world.layers.size, len(world.cluster.content)) < world.size_max)
    value = world.oracle.new_value()
    writing.append(world.content, memoryview(value))
    world.oracle.appended(value)


def write_beyond_quota(world: World) -> None:
    """A write that the mount refuses at once."""
    _only_if(world.has_writer)
    world.is_quota_full = True
    writing.check_quotas(world.content, world.size_max + 1)


def write_without_privileges(world: World) -> None:
    """The first half of a write that must clear the set-id bits."""
    _only_if(world.has_writer)
    ordered_attributes.clear_set_ids_at_commit(world.content)


def set_mtime(world: World) -> None:
    ordered_attributes.set_attributes(world.content, QUEUED_MTIME)


def punch_hole(world: World) -> None:
    """A change that a writer sends directly to the masters, after it has committed the file."""
    cluster = world.cluster
    _only_if(world.has_writer and not world.layers.is_dirty and not world.content.is_stale)
    _only_if(cluster.content and not cluster.is_restored)
    cluster.store(UNTRACKED * len(cluster.content))
    world.content.update_after_change(cluster.status)


def open_truncating(world: World) -> None:
    _only_if(not world.content.is_stale)  # an open gets a new `Content`
    status = world.cluster.status
    world.content.update(status)
    _truncate(world, 0, partial(resizing.truncate, world.content, 0, Layout(status, extents=())))
    world.has_writer = True


def ftruncate_to_zero(world: World) -> None:
    _only_if(world.has_writer)
    _resize(world, 0, is_immediate=False)


def ftruncate_to_one(world: World) -> None:
    _only_if(world.has_writer)
    _resize(world, 1, is_immediate=False)


def truncate_path_to_zero(world: World) -> None:
    _only_if(not world.content.is_stale)
    _resize(world, 0, is_immediate=True)


def _resize(world: World, size: int, *, is_immediate: bool) -> None:
    status = world.cluster.status
    world.content.update(status)
    resizing.merge_before_resize(world.content, size, status)
    _truncate(world, size, partial(resizing.truncate, world.content, size, is_immediate=is_immediate))


def _truncate(world: World, size: int, truncate: Callable[[], None]) -> None:
    """A truncation that fails may still remove the bytes that it was asked to remove. If it is undone, it must not."""
    commit_count = world.commit.success_count
    try:
        truncate()
    except BaseException:
        is_first_step_stored = (
            world.commit.success_count > commit_count
        )  # behind a hidden revision it takes two commits
        if world.layers.size <= size or is_first_step_stored or world.content.is_stale:
            world.oracle.truncated(size)
        raise
    world.oracle.truncated(size)


# --- commits --------------------------------------------------------------------------------------------------------


def commit(world: World) -> None:
    """An fsync, a close, or the timer. If all its requests succeed, nothing remains to be retried."""
    is_waiting = world.is_sending and world.layers.frozen is not None  # for `finish_sending`
    _only_if(not is_waiting)
    with suppress(errors.DfsError):
        world.content.commit()
    has_faults = any(world.choices.made)
    require(has_faults or not world.layers.has_writes, "a commit without faults has left changes behind")


def start_sending(world: World) -> None:
    """The first half of a commit. The actions that follow happen while its request is on the way."""
    layers = world.layers
    _only_if(layers.has_writes and not layers.is_in_flight)
    world.report(machine.RangesDue() if layers.has_ranges else machine.AppendsDue())
    world.is_sending = True


def finish_sending(world: World) -> None:
    """The second half, for ranges. Unlike `commit`, it leaves the later changes dirty."""
    _only_if(world.is_sending and world.layers.frozen is not None)
    with world.commit.lock:
        world.commit.finish_frozen()


def commit_after_pod_left(world: World) -> None:
    _only_if(world.layers.has_writes)
    world.has_pod_left = True
    world.content.commit()


# --- handles --------------------------------------------------------------------------------------------------------


def open_for_writing(world: World) -> None:
    _only_if(not world.has_writer and not world.content.is_stale)
    world.has_writer = True


def close(world: World) -> None:
    """The last user releases the file, as `OpenContents.release` does after its `commit`, or after an unmount."""
    _only_if(not world.is_sending)
    content = world.content
    was_writer = world.has_writer
    world.has_writer = False
    if content.is_dirty and content.keep_for_retry():
        if was_writer:
            content.record_close()
        return
    content.close()
    world.is_released = True


def close_beside_reader(world: World) -> None:
    _only_if(world.has_writer)
    world.has_writer = False
    world.content.record_close()


def lose_lock(world: World) -> None:
    """The deletion of a closed file takes the same path."""
    _only_if(world.layers.is_dirty)
    world.oracle.may_drop = True
    world.content.discard(errors.Conflict("the lock is lost"))


# --- other clients and the masters ----------------------------------------------------------------------------------


def other_client_appends(world: World) -> None:
    cluster = world.cluster
    _only_if(len(cluster.content) < world.size_max)
    cluster.store(cluster.content + UNTRACKED)


def other_client_rewrites(world: World) -> None:
    world.oracle.removed_by_others(world.cluster.content)
    world.cluster.store(UNTRACKED)


def other_client_empties(world: World) -> None:
    _only_if(world.cluster.content)
    world.oracle.removed_by_others(world.cluster.content)
    world.cluster.store(b"")


def restore_masters(world: World) -> None:
    _only_if(not world.cluster.is_restored)
    world.oracle.removed_by_others(world.cluster.content)
    world.cluster.restore()


def fetch_status(world: World) -> None:
    """A stat, an open, or the change feed."""
    _only_if(world.cluster.revision != world.layers.base.version)
    world.content.update(world.cluster.status)


# --- the daemon -----------------------------------------------------------------------------------------------------


def crash(world: World) -> None:
    world.restart(is_outdated=False)


def restart_from_copy(world: World) -> None:
    world.restart(is_outdated=True)
