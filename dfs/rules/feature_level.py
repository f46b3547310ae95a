"""Feature levels, which gate new commands, fields, on-disk records and behaviour during a rolling upgrade.

Every change that other nodes, or an older release on the same disk, must understand has a feature level. The replicated
state stores the cluster's level, which is raised only when all nodes support the new one. Until then, nothing newer is
proposed or written to disk, so any node can be rolled back. Afterwards an older release refuses to start.

A cluster serves requests only at `LEVEL_PREVIOUS` or `LEVEL`; the masters convert a lower one first. Released levels
are frozen: any change to the results of their commands, or to how their state is stored, needs the new level.

`LEVEL` is not released yet. Each feature that needs it gets its own constant with that value. After its release:

1. Raise `LEVEL` and `LEVEL_PREVIOUS`, and update docs/reference/releases.md.
2. Move the constants that the state machine uses to dfs/master/state/levels.py.
3. Delete the other constants, their gates, and their `since` in the declarations of commands.
"""

from typing import Final

LEVEL: Final = 8  # the highest level that this release supports
LEVEL_PREVIOUS: Final = 7  # that of the last release
STOP_AND_UPGRADE: Final = "stop all nodes, and upgrade them; see `dfs help upgrade`"  # if one is below `LEVEL_PREVIOUS`

LEVEL_SET_ID_BITS: Final = 8  # a change of a file's owner or content clears its set-user-ID and set-group-ID bits
LEVEL_PRIVATE_COPIES: Final = 8  # a copy within the cluster is never more readable than its source
LEVEL_SAFE_RESTORES: Final = 8  # a restore keeps what it replaces, and makes nothing more readable than it was
LEVEL_TRASHED_DIRECTORIES: Final = 8  # a deleted directory returns with its attributes, and its trash is its own
LEVEL_DIRECTORY_OWNERS: Final = 8  # what a key without an owner creates belongs to the owner of its directory
LEVEL_USED_DIRECTORIES: Final = 8  # a directory that is in use outlives its last object
LEVEL_ACTORS: Final = 8  # a change names the Unix user who made it, and the trash records who deleted an entry
LEVEL_CONCURRENT_SWEEPS: Final = 8  # a request waits only for the part of a sweep of versions that it touches
LEVEL_UNDELETE_BATCHES: Final = 8  # one command restores several trash entries
LEVEL_GRANTS: Final = 8  # an access key has several grants (dfs.net.grants)
LEVEL_ENDED_LINKS: Final = 8  # a single share link can be ended
LEVEL_WORK_BUDGET: Final = 8  # a batch or step ends when its work budget is spent (dfs.master.state.tree.budget)
