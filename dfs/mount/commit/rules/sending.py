"""What a commit sends, and what it keeps for a retry. Pure. dfs.mount.commit.rules introduces the arguments."""

from dfs.mount.buffers.layers import Layers, merged
from dfs.mount.commit.access import may_join_commit
from dfs.mount.commit.changes import Changes
from dfs.mount.commit.outcome import Yielding
from dfs.mount.commit.rules.truncations import has_uncommitted_cut
from dfs.mount.commit.state import Phase, State
from dfs.net.parts import NewAttributes


def may_include_access(state: State, layers: Layers, access: NewAttributes) -> bool:
    """Return whether a change of access can be sent with the frozen ranges.

    Late changes may be superseded, which would drop it too.
    """
    return layers.frozen is not None and state.phase is not Phase.LATE and may_join_commit(access)


def only_adds(state: State, layers: Layers) -> bool:
    """Return whether the dirty ranges leave all stored bytes as they are. If a revision is ahead, that is unknown."""
    if layers.ahead is not None or has_uncommitted_cut(state, layers):
        return False
    return all(part.is_base for part in layers.dirty.parts(0, layers.base.size))


def changes_to_send(state: State, layers: Layers, access: NewAttributes | None, yields: Yielding | None) -> Changes:
    assert layers.frozen is not None, "only frozen ranges are sent"
    return Changes(
        base=layers.base,
        ranges=layers.frozen,
        attributes=layers.queued_attributes if access is None else merged(layers.queued_attributes, access),
        mtime_ns=layers.mtime_ns,
        history=state.history,
        yields=yields,
    )


def must_keep(state: State, layers: Layers) -> bool:
    """Return whether the uncommitted changes of a closed file are retried.

    Whatever a program was told has succeeded is retried. But if `truncate` has returned an error, and nothing else is
    uncommitted, the truncation is dropped, because it must not take effect at some later time.
    """
    if layers.written or not state.history.is_cut_refused:
        return True
    # No data is left, and a truncation was refused. Two cases still owe the program something: changes that were
    # already kept at an earlier close, and a failed write that may have extended the file beyond its present size.
    was_kept_before = state.phase is Phase.LATE
    may_be_too_long = state.history.tried_size > layers.size
    return was_kept_before or may_be_too_long
