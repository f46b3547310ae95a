"""The state machine of a file's commit: what each event means for the uncommitted changes. Pure.

`step` takes a state and an event, and returns the next state and the effects to perform. It reads the file's layers
(dfs.mount.buffers.layers), but only effects change them. Requests to the cluster take long, so they are made between
two steps, and their results arrive as events. dfs.mount.commit defines the terms.

| Phase  | Meaning                             | Commit fails | Commit succeeds | Closed dirty | Written | Base lost |
| ------ | ----------------------------------- | ------------ | --------------- | ------------ | ------- | --------- |
| NORMAL | No commit has failed since the last | FAILED       | NORMAL          | LATE         | NORMAL  | STALE     |
|        | success.                            |              |                 |              |         |           |
| FAILED | The next close or fsync retries,    | FAILED       | NORMAL          | LATE         | FAILED  | STALE     |
|        | and reports the error.              |              |                 |              |         |           |
| LATE   | The file is closed. It is retried,  | LATE         | NORMAL          | LATE         | FAILED  | STALE     |
|        | but may be superseded.              |              |                 |              |         |           |
| STALE  | The base cannot be built on. The    | STALE        | STALE           | STALE        | refused | STALE     |
|        | changes go to a copy; calls fail.   |              |                 |              |         |           |

STALE is final once the copy is saved. Dropping the changes leads from FAILED or LATE to NORMAL.

In each phase, the data moves between the layers as follows. Programs write on while a commit runs, into a new layer.

| Data                          | Event                                 | Then it is                              |
| ----------------------------- | ------------------------------------- | --------------------------------------- |
| dirty                         | `RangesDue`, `AppendsDue`             | frozen                                  |
| frozen                        | `RangesStored`, `AppendsStored`       | in the base, or in a copy if superseded |
| frozen, its call has failed   | `RangesFailed`, `AppendsFailed`       | dirty again                             |
| frozen, its call has no reply | `RangesFailed`, `AppendsFailed`       | still frozen; the call is replayed      |
| any, and a copy is saved      | `LostChangesSaved`, `GaveWay`         | dropped                                 |
| any, and it must not be sent  | `Discarded`, `RewriteCancelled`       | dropped, and its writers get an error   |

Each event is a class whose `apply` is its transition. They are in the modules `lifetime`, `ranges`, `appends`,
`truncations`, `other_clients` and `losses`. tests/unit/mount/test_commit_machine.py enumerates the reachable states of
a small file, and checks the write contract in each.
"""

from msgspec.structs import replace

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects
from dfs.mount.commit.machine.appends import AppendRuledOut, AppendSaved, AppendsDue, AppendsFailed, AppendsStored
from dfs.mount.commit.machine.lifetime import (
    Closed,
    Failed,
    Finished,
    Released,
    Resumed,
    SavedStateConfirmed,
    SetIdsMarked,
    Started,
    WritersGone,
    Written,
    WrittenDirectly,
)
from dfs.mount.commit.machine.losses import (
    BaseLost,
    Discarded,
    GaveWay,
    LostChangesNotSaved,
    LostChangesSaved,
    RewriteCancelled,
)
from dfs.mount.commit.machine.other_clients import ConflictRuledOut, Followed, MergeFailed
from dfs.mount.commit.machine.ranges import PartStored, RangesDue, RangesFailed, RangesStored
from dfs.mount.commit.machine.transition import Event, Step
from dfs.mount.commit.machine.truncations import (
    Emptied,
    TruncatingBehindCommit,
    TruncationDelayed,
    TruncationDue,
    TruncationFailed,
    TruncationRelaxed,
)
from dfs.mount.commit.state import State

__all__ = [
    "AppendRuledOut",
    "AppendSaved",
    "AppendsDue",
    "AppendsFailed",
    "AppendsStored",
    "BaseLost",
    "Closed",
    "ConflictRuledOut",
    "Discarded",
    "Emptied",
    "Event",
    "Failed",
    "Finished",
    "Followed",
    "GaveWay",
    "LostChangesNotSaved",
    "LostChangesSaved",
    "MergeFailed",
    "PartStored",
    "RangesDue",
    "RangesFailed",
    "RangesStored",
    "Released",
    "Resumed",
    "RewriteCancelled",
    "SavedStateConfirmed",
    "SetIdsMarked",
    "Started",
    "Step",
    "TruncatingBehindCommit",
    "TruncationDelayed",
    "TruncationDue",
    "TruncationFailed",
    "TruncationRelaxed",
    "WritersGone",
    "Written",
    "WrittenDirectly",
    "step",
]


def step(state: State, event: Event, layers: Layers) -> Step:
    """Return the next state and the effects of an event. The arguments are not modified."""
    result = event.apply(state, layers)
    # The mount lists the files that await a retry. No event has to maintain that list itself.
    if result.state.phase is state.phase or result.state.needs_retry == state.needs_retry:
        return result
    listing = effects.ListAsFailed() if result.state.needs_retry else effects.UnlistAsFailed()
    return replace(result, effects=(listing, *result.effects))
