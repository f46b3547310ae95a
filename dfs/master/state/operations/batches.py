"""Bounds the list of a request. A batch ends where its budget is spent, and an atomic request may be refused.

Resolving paths is work too, and can make them longer, so a request is fitted both before and after that. The
leader screens it first, because a frame can hold a million attributes, which it would otherwise check and log.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import LimitExceeded, Overloaded
from dfs.master.state.parts import StateParts
from dfs.master.state.tree import budget
from dfs.master.state.tree.nodes import File, node_below
from dfs.net import messages as m
from dfs.net.parts import FileFailure
from dfs.paths import PATH_SIZE_MAX
from dfs.rules.feature_level import LEVEL_WORK_BUDGET
from dfs.rules.work import COMPONENT_WORK, VERSIONED_FACTOR, BatchWork

# Clients keep a batch within one budget. Those of release 0.7 neither do that nor send the rest again, so the masters
# allow enough for 1,000 ordinary paths in a versioned directory. Deeper paths and attributes get no such margin.
_BUDGETS: Final = 4
_ORDINARY_DEPTH: Final = 48  # a third of this in a versioned directory
ATOMIC_SIZE_MAX: Final = 25_000  # path components and extended attributes
_LINK_WORK: Final = 10  # of updating another name of a file, without its components
_UNFINISHED: Final = "the earlier entries of this request were too much work; send this one again"


class Atomic(NamedTuple):
    """Declares that `field` holds paths, or entries with a `path`, which succeed or fail together."""

    field: str
    size_max: int = ATOMIC_SIZE_MAX

    def fitting[CommandT: m.Message](self, parts: StateParts, found: CommandT) -> CommandT:
        """Return the command, or raise `LimitExceeded`."""
        if (
            parts.level >= LEVEL_WORK_BUDGET
            and (size := sum(map(entry_size, getattr(found, self.field)))) > self.size_max
        ):
            raise LimitExceeded(
                f"the {self.field} of this request have {size} path components and extended attributes in total, "
                f"the limit is {self.size_max}; use fewer at a time"
            )
        return found

    def screened[CommandT: m.Message](self, parts: StateParts, sent: CommandT) -> CommandT:
        return self.fitting(parts, sent)


class Batch(NamedTuple):
    """Declares that `field` holds up to `count_max` entries with a `path`, which each succeed or fail alone."""

    field: str
    count_max: int = 1000

    def fitting[CommandT: m.Message](self, parts: StateParts, found: CommandT) -> CommandT:
        """Return a command without the entries that exceed the budget."""
        entries = getattr(found, self.field)
        if parts.level < LEVEL_WORK_BUDGET or len(entries) <= 1:
            return found
        if len(entries) > self.count_max:
            raise LimitExceeded(f"request has {len(entries)} {self.field}, the limit is {self.count_max}")
        return replace(found, **{self.field: entries[: _fitting_count(parts, entries)]})

    def screened[CommandT: m.Message](self, parts: StateParts, sent: CommandT) -> CommandT:
        """Return a request without the attributes of those entries that `fitting` is certain to leave out."""
        entries, work = getattr(sent, self.field), 0
        for count, entry in enumerate(entries[: self.count_max] if parts.level >= LEVEL_WORK_BUDGET else (), 1):
            if (work := work + budget.XATTR_WORK * _xattr_count(entry)) >= budget.WORK_MAX:
                rest = [replace(it, attributes=None) for it in entries[count:]]
                return replace(sent, **{self.field: (*entries[:count], *rest)})
        return sent

    def completed(self, sent: m.Message, applied: m.Message, reply: m.Message) -> m.Message:
        """Return the reply with a failure for each entry that was left out."""
        assert isinstance(reply, m.CommitManyReply), "the reply of a batch must list its failures"
        rest = range(len(getattr(applied, self.field)), len(getattr(sent, self.field)))
        failures = [FileFailure(index, Overloaded.code, _UNFINISHED) for index in rest]
        return replace(reply, failures=(*reply.failures, *failures))


def entry_size(entry: Any) -> int:
    return max(1, (entry if isinstance(entry, str) else entry.path).count("/")) + _xattr_count(entry)


def _xattr_count(entry: object) -> int:
    attributes = getattr(entry, "attributes", None)
    return 0 if attributes is None else len(attributes.xattrs)


def defers_links(parts: StateParts, entry: object) -> bool:
    """Whether an entry only removes a name. Consecutive such entries update the other names of a file only once."""
    if parts.level < LEVEL_WORK_BUDGET or not isinstance(entry, m.DeletedEntry):
        return False
    return not getattr(entry, "version_id", "") and parts.versioned.above(entry.path[:PATH_SIZE_MAX]) is None


def _fitting_count(parts: StateParts, entries: Sequence[Any]) -> int:
    namespace, work, link_count = parts.namespace, BatchWork(), 0
    deferred: set[int] = set()  # inodes
    for count, entry in enumerate(entries, 1):
        path = entry.path[:PATH_SIZE_MAX]  # it may be invalid
        is_versioned, before = parts.versioned.above(path) is not None, work.total
        work.add(path, is_versioned=is_versioned)
        if path.count("/") * (VERSIONED_FACTOR if is_versioned else 1) > _ORDINARY_DEPTH:
            work.total += (_BUDGETS - 1) * (work.total - before)
        work.total += _BUDGETS * budget.XATTR_WORK * _xattr_count(entry)
        # Beyond their limit, the handlers update no other names, but each may have to keep a version.
        if namespace.has_hard_links and (link_count < budget.LINKED_NAMES_MAX or parts.versioned):
            if not (is_deferred := defers_links(parts, entry)):
                deferred.clear()
            node = node_below(namespace.root, path.split("/")[1:])
            if isinstance(node, File) and node.link_count > 1 and node.inode not in deferred:
                if is_deferred:
                    deferred.add(node.inode)
                link_count += node.link_count
                work.total += sum(_LINK_WORK + COMPONENT_WORK * it.count("/") for it in namespace.paths_of(node.inode))
        if work.total >= _BUDGETS * budget.WORK_MAX:
            return count
    return len(entries)
