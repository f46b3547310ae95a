"""A mirror without a source cluster, for the tests of monitoring."""

from dfs.net import messages as m
from dfs.runtime.clock import SYSTEM_CLOCK


def make_mirror(client, path, *, age_s=0, source="main:/data", snapshot="s1"):
    """Create an empty mirror with a maximum age of an hour. Without `snapshot`, its first pull stays incomplete."""
    client.make_directory(path, parents=True)
    origin = m.Origin(source, "id", SYSTEM_CLOCK.wall_ms() - 1000 * age_s, m.Retention(1), 3600)
    begun = client.snapshots._change(lambda call: m.BeginPull(call, path, 0, "", origin), m.PullReply)
    if snapshot:
        client.snapshots._change(lambda call: m.FinishPull(call, path, begun.serial, snapshot), m.SnapshotReply)
