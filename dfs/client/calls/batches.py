"""Deletes any number of entries in batches that fit the work budget of a command."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from dfs.errors import DfsError, Overloaded
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.work import WORK_MAX, BatchWork

type Change = Callable[[Callable[[CallId], m.Mutation], type[m.CommitManyReply]], m.CommitManyReply]
type Outcome = DfsError | str  # an error, or else the ID of the delete marker that was added or deleted, or ""


def in_batches[EntryT: m.DeletedEntry](
    entries: Sequence[EntryT], send: Callable[[tuple[EntryT, ...]], list[Outcome]]
) -> list[Outcome]:
    """Call `send` with consecutive batches, and return the outcome of each entry.

    The masters end a batch early if its files have many hard links. The next batch starts with what they left.
    """
    results: list[Outcome] = []
    while len(results) < len(entries):
        work, batch = BatchWork(), list[EntryT]()
        for entry in entries[len(results) : len(results) + m.DELETE_ENTRIES_MAX]:
            if work.total >= WORK_MAX // 2:  # a delete takes twice as long as a put
                break
            work.add(entry.path, is_versioned=True)
            batch.append(entry)
        outcomes = send(tuple(batch))
        results += outcomes[: finished_count(outcomes)]
    return results


def delete_all(change: Change, request: m.ExpireObjects | m.DeleteVersions) -> list[Outcome]:
    """Send a request with any number of entries in batches."""
    kind = m.DeleteVersionsReply if isinstance(request, m.DeleteVersions) else m.CommitManyReply

    def send(batch: tuple[m.DeletedEntry, ...]) -> list[Outcome]:
        return outcomes_of(change(lambda call: replace(request, call=call, entries=batch), kind), len(batch))

    return in_batches(request.entries, send)


def finished_count(outcomes: Sequence[object]) -> int:
    """Return how many entries of a batch precede those that must be sent again. Without progress, that is all."""
    done = (index + 1 for index in reversed(range(len(outcomes))) if not isinstance(outcomes[index], Overloaded))
    return next(done, len(outcomes))


def outcomes_of(reply: m.CommitManyReply, count: int) -> list[Outcome]:
    """Return the outcome of each of the `count` entries of a request."""
    found = dict[int, Outcome](reply.markers if isinstance(reply, m.DeleteVersionsReply) else ())
    found |= {it.index: m.ErrorReply(it.code, it.text).error() for it in reply.failures}
    return [found.get(index, "") for index in range(count)]
