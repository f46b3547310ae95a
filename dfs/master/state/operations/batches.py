"""Ends a batch of independent entries where its work budget is spent. The client sends the rest again."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import Overloaded
from dfs.master.state.parts import StateParts
from dfs.master.state.tree import budget
from dfs.master.state.tree.nodes import File, node_below
from dfs.net import messages as m
from dfs.net.parts import FileFailure
from dfs.paths import PATH_SIZE_MAX
from dfs.rules.feature_level import LEVEL_WORK_BUDGET
from dfs.rules.work import COMPONENT_WORK, BatchWork

# Clients keep a batch within one budget. Those of release 0.7 neither do that nor send the rest again, so the masters
# allow enough for 1,000 ordinary paths in a versioned directory.
_BUDGETS: Final = 4
_LINK_WORK: Final = 10  # of updating another name of a file, without its components
_UNFINISHED: Final = "the earlier entries of this request were too much work; send this one again"


class Batch(NamedTuple):
    """Declares that `field` holds up to `count_max` entries with a `path`, which each succeed or fail alone."""

    field: str
    count_max: int = 1000

    def fitting[CommandT: m.Message](self, parts: StateParts, found: CommandT) -> CommandT:
        """Return a resolved command without the entries that exceed the budget."""
        entries = getattr(found, self.field)
        if parts.level < LEVEL_WORK_BUDGET or not 1 < len(entries) <= self.count_max:  # the handler refuses too many
            return found
        return replace(found, **{self.field: entries[: _fitting_count(parts, entries)]})

    def completed(self, sent: m.Message, applied: m.Message, reply: m.Message) -> m.Message:
        """Return the reply with a failure for each entry that was left out."""
        assert isinstance(reply, m.CommitManyReply), "the reply of a batch must list its failures"
        rest = range(len(getattr(applied, self.field)), len(getattr(sent, self.field)))
        failures = [FileFailure(index, Overloaded.code, _UNFINISHED) for index in rest]
        return replace(reply, failures=(*reply.failures, *failures))


def _fitting_count(parts: StateParts, entries: Sequence[Any]) -> int:
    namespace, work, link_count = parts.namespace, BatchWork(), 0
    for count, entry in enumerate(entries, 1):
        path = entry.path[:PATH_SIZE_MAX]  # it may be invalid
        work.add(path, is_versioned=parts.versioned.above(path) is not None)
        if (attributes := getattr(entry, "attributes", None)) is not None:
            work.total += budget.XATTR_WORK * len(attributes.xattrs)
        # Beyond their limit, the handlers update no other names, but each may have to keep a version.
        if namespace.has_hard_links and (link_count < budget.LINKED_NAMES_MAX or parts.versioned):
            node = node_below(namespace.root, path.split("/")[1:])
            if isinstance(node, File) and node.link_count > 1:
                link_count += node.link_count
                work.total += sum(_LINK_WORK + COMPONENT_WORK * it.count("/") for it in namespace.paths_of(node.inode))
        if work.total >= _BUDGETS * budget.WORK_MAX:
            return count
    return len(entries)
