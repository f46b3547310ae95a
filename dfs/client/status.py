"""Status queries that the interfaces need in addition to those of `DfsClient`. They are not part of the public API."""

from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.runtime.clock import Deadline


def entry_status(client: NamespaceCalls, path: str, *, with_xattrs: bool = False) -> FileStatus:
    """Like `lstat` of a normalized path, without waiting for a mount to report the totals of a directory."""
    return core_of(client).entry(path, with_xattrs=with_xattrs)


def resolved_status(client: NamespaceCalls, path: str) -> FileStatus:
    """Return a status whose path has no symbolic links. `stat` returns the path as it was given."""
    core = core_of(client)
    return core.look(m.Stat(path, core.stale_ms), m.StatReply).status


def file_time_ms(node: NamespaceCalls) -> int:
    """Return the time that a file would get if it were changed now. This needs the cluster secret."""
    return core_of(node).ask(m.GetTime(), m.GetTimeReply).time_ms


def cluster_identity(client: NamespaceCalls) -> int | None:
    """Return the number that distinguishes this cluster from any other, even one with the same name and secret."""
    core = core_of(client)
    return core.masters.call(m.GetMasterStatus(), m.GetMasterStatusReply, Deadline.after(core.timeout_s)).identity
