"""Fakes for the parts of a mount that an open file uses, other than the cluster. Most of them do nothing."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dfs import errors
from dfs.mount.commit.handover_record import state_of
from dfs.mount.commit.services import Pods, Services
from dfs.mount.commit.state import State
from dfs.mount.handover.formats import FileState
from dfs.mount.status import NO_REVISION
from dfs.net.parts import FileStatus, NewAttributes
from tests.support.mount.commit_search.cluster import INODE, PATH

if TYPE_CHECKING:
    from tests.support.mount.commit_search.world import World

_CHUNK_SIZE: Final = 1024  # never reached; `actions.start_sending` stands for a full chunk


def _ignore(*_arguments: object, **_keywords: object) -> None:
    pass


class Node:
    id = INODE
    inode = INODE
    path = PATH
    shown_path = PATH
    is_in_snapshot = False
    created_s = None
    changed_s = 0.0
    cached_revision = NO_REVISION
    kernel_revision = NO_REVISION
    committed_revision = NO_REVISION

    def lineage(self) -> list[Node]:
        return []


class Saved(NamedTuple):
    """What the next daemon reads from the last saved `FileState`."""

    state: State
    base: FileStatus
    new: NewAttributes


class Journal:
    """Stands in for `FileJournal`. It saves the state at the same moments, and leaves the changes in the layers."""

    commit_key = 0
    abort_commit = staticmethod(_ignore)
    resume = staticmethod(_ignore)

    def __init__(self, world: World, get_record: Callable[[], FileState]) -> None:
        self._world = world
        self._get_record = get_record

    def save_state(self) -> None:
        if self._world.cluster.has_crashed:
            return
        record = self._get_record()
        self._world.saved = Saved(state_of(record, is_outdated=False), record.status, record.new)

    def refresh_state(self) -> None:
        if self._world.saved is not None:
            self.save_state()

    def _record_change(self, *_arguments: object, **_keywords: object) -> None:
        if self._world.saved is None:
            self.save_state()

    write = _record_change
    truncate = _record_change
    append = _record_change
    replace = _record_change
    begin_commit = _record_change

    def end_commit(self, *, keeps_appends: bool = False) -> None:
        self.save_state()

    def close(self) -> None:
        self._world.saved = None


class _Current:
    """Forwards to an object that each action replaces."""

    def __init__(self, find: Callable[[], object]) -> None:
        self._find = find

    def __getattr__(self, name: str) -> Any:
        return getattr(self._find(), name)


def services_of(world: World) -> Services:
    """Return services that ask `world` for whatever varies."""
    fakes: dict[str, Any] = {
        "client": _client(world),
        "committer": _Current(lambda: world.cluster),
        "nodes": SimpleNamespace(
            cache_change=_ignore,
            root=SimpleNamespace(shown_path="/volume"),
            freshness=SimpleNamespace(is_content_current=lambda *_: True),  # `actions.fetch_status` is explicit
        ),
        "handover": SimpleNamespace(
            calls=_Current(lambda: world.cluster.calls),
            file=lambda _node, get_record: Journal(world, get_record),
            is_outdated=False,
            is_unmounted=False,
        ),
        "memory": SimpleNamespace(add=_ignore, set_block=_ignore, is_full=False, is_scarce=False, is_exhausted=False),
        "appenders": SimpleNamespace(is_log_append=lambda *_: False),
        "abandoned": SimpleNamespace(add=lambda *_: world.record_abandonment(), forget=_ignore),
        "copies": SimpleNamespace(save=lambda _directories, _path, label, _base, ranges: world.copy(label, ranges)),
        "background": None,
        "refusals": SimpleNamespace(
            record_failure=_ignore,
            forget=_ignore,
            is_check_due=lambda *_: world.is_quota_full,
            check_growth=_refuse_growth,
        ),
    }
    return Services(
        chunk_size=_CHUNK_SIZE,
        on_stale=_ignore,
        on_new_attributes=_ignore,
        on_new_content=_ignore,
        on_cancelled=lambda *_: world.cancel_rewrite(),
        has_writers=lambda _node: world.has_writer,
        is_writer_running=lambda _node: False,
        pods=Pods(has_left=lambda _written_ns: world.has_pod_left, last_start_ns=world.last_pod_start_ns),
        **fakes,
    )


def _client(world: World) -> SimpleNamespace:
    return SimpleNamespace(
        waits=SimpleNamespace(repeat=lambda work, *arguments: work(*arguments)),  # as on a `soft` mount
        delegations=SimpleNamespace(fence=lambda: world.holds_lock),
        write_back=SimpleNamespace(is_rejected=lambda _revision: False, has_unreported_rejection=lambda *_: False),
        lookup=lambda _path: world.cluster.lookup(),
        set_attributes=lambda *_, **_keywords: world.cluster.lookup(),
    )


def _refuse_growth(*_arguments: object) -> int:
    raise errors.QuotaExceeded("the quota is full")
