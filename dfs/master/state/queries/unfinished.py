"""Name the unfinished transfers that fill a quota. They are hidden, so the user would not find them otherwise.

The leader adds this to a reply, so the text is not part of the replicated state.
"""

from collections.abc import Iterator
from functools import cache, partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dfs.errors import UNFINISHED, QuotaExceeded
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.file_walk import visible_in
from dfs.master.state.tree.nodes import Directory, Node, node_below, stored_size_of
from dfs.net import messages as m
from dfs.net.grants import Grants
from dfs.paths import basename, join, shown
from dfs.rules.formatting import size_text
from dfs.rules.partial_names import is_unfinished

SHARE_MIN: Final = 0.02  # of the quota's usage; smaller entries are neither named nor searched
ENTRIES_MAX: Final = 200  # examined per directory; names that begin with a dot sort early
LARGE_MAX: Final = 50  # large entries examined in all. With `ENTRIES_MAX`, this limits the cost of a refusal.
NAMED_MAX: Final = 3


def naming_unfinished(parts: StateParts, reply: m.Message, grants: Grants) -> m.Message:
    """Return a reply whose quota errors name the large unfinished transfers, if `grants` can list them."""
    if isinstance(reply, m.ErrorReply) and reply.code == QuotaExceeded.code:
        if advice := _advice(parts, grants, reply.details.get("directory", "")):
            return replace(reply, text=reply.text + advice, details={**reply.details, UNFINISHED: advice})
    elif isinstance(reply, m.CommitManyReply) and reply.failures:
        advice_for = cache(partial(_advice, parts, grants))
        failures = (replace(failure, text=failure.text + advice_for(failure.directory)) for failure in reply.failures)
        return replace(reply, failures=tuple(failures))
    return reply


def _advice(parts: StateParts, grants: Grants, path: str) -> str:
    is_listable = path in parts.quotas and grants.rights_at(path) & m.KeyRights.LIST
    directory = node_below(parts.namespace.root, components(path)) if is_listable else None
    if not isinstance(directory, Directory) or not parts.quotas[path].stored_size:
        return ""
    sizes = {
        found: stored_size_of(node)
        for found, node in islice(_large_entries(path, directory), LARGE_MAX)
        if is_unfinished(basename(found), is_directory=isinstance(node, Directory))
    }
    if not sizes:
        return ""
    largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:NAMED_MAX]
    names = ", ".join(f"{shown(found)} ({size_text(sizes[found])})" for found in largest)
    return (
        f". Unfinished transfers count too: {names}. Unless they are to continue, abort them through S3, or remove "
        "them with `dfs rm -r`"
    )


def _large_entries(path: str, top: Directory) -> Iterator[tuple[str, Node]]:
    """Yield the large directories and the large hidden files below a directory, breadth first."""
    size_min, queue = max(1, top.stored_size * SHARE_MIN), [(path, top)]
    for parent, directory in queue:
        for name, node in islice(visible_in(directory, ""), ENTRIES_MAX):
            if stored_size_of(node) >= size_min and (isinstance(node, Directory) or name.startswith(".")):
                yield join(parent, name), node
                if isinstance(node, Directory) and not is_unfinished(name, is_directory=True):
                    queue.append((join(parent, name), node))
