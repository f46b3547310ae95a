"""Mirror the snapshots of a directory to another cluster (docs/admin/backup.md).

A *pull* makes a directory of the *target* cluster, the *mirror*, equal to a snapshot of the *source* cluster, and then
takes the same snapshot there. The modules of this package share these terms:

- The *base* is the newest snapshot that both clusters have. Only the differences from it are sent.
- `PULL_PROGRESS` is the snapshot of the mirror that exists during a pull. Each commit of the pull replaces it, so it
  shows the mirror's current state. A commit fails if another client has changed the mirror since that snapshot.
- A *content ID* identifies the bytes of a file. A pulled file has the ID of its original until it is written.
- A *donor* is a file in a snapshot of the target whose bytes a new file shares, so that they need not be sent.
- A pulled snapshot is *partial* if the pull has *omitted* entries that it could not copy. A snapshot or a mirror is
  *suspect* if it may have damaged files. A *repair* is a pull that replaces those files.

A pull does not use ordinary mutations at the target. Those follow links, inherit ACLs and change directory times, and
could not tell an interrupted pull from a user's change. It takes no lock either, because a killed pull would block the
next one, and other writers would ignore it. The design is in docs/internals/mirror.md.
"""

from dfs.mirror.failover import Promotion, promote
from dfs.mirror.puller import PullEvents, PullResult, pull
from dfs.net.messages import Retention

__all__ = ["Promotion", "PullEvents", "PullResult", "Retention", "promote", "pull"]
