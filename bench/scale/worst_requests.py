"""Send the most expensive requests that the limits allow to three masters in a loop, and count the elections.

Run `python -m bench scale worst_requests`. tests/unit/master/test_request_bounds.py counts the work of the same
requests in the same states. Building the states takes a few minutes, and is not part of `--seconds`. The loop
sends each request at least once. After each command, a snapshot restore undoes its changes.

A second process pings the leader continuously. The pause of a request is the latency of the slowest ping during it. The
program fails if there was an election, or if a request was refused for any reason but a limit. The masters have
the default election timeout.
"""

import argparse
import multiprocessing
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final

from msgspec.structs import replace

from bench.harness.signals import exit_on_signals
from dfs import paths
from dfs.client import ClusterAccess, DfsClient
from dfs.client.core import core_of
from dfs.errors import DirectoryNotEmpty, LimitExceeded, NotFound
from dfs.net import messages as m
from dfs.net.parts import MasterStatus
from dfs.testing.cluster import ClusterUnderTest
from tests.support.in_process.extreme_states import ROOT, SNAPSHOT, Site, build_site
from tests.support.in_process.largest_requests import CASES, Case

TIMEOUT_S: Final = 600.0
PING_INTERVAL_S: Final = 0.002
SHOWN_MAX: Final = 25
# By dimension, the requests with the most counted work or the longest measured pauses.
WORST: Final = {
    "extents": ("CommitFile of stored chunks", "ComposeFile", "WriteRange", "AppendExtents", "Concat", "CommitMany"),
    "entries": ("Copy of a tree", "SetReplication of a tree", "Delete of a tree for good"),
    "many_attributes": ("CommitMany", "CommitFiles", "CommitTogether"),
    "chains": ("Copy of a tree", "CommitMany of new names", "Concat", "ListVersions"),
    "hard_links": ("CommitMany", "SetReplication of a tree"),
    "versions": ("DeleteVersions", "DeleteMany"),
    "deep_versions": ("CommitMany", "CommitFiles", "DeleteMany", "DeleteVersions"),
}


def probe(access: ClusterAccess, parent: Connection) -> None:
    """Ping the leader repeatedly. Answer each message with the latency of the slowest ping since the last one."""
    with DfsClient(access, timeout_s=TIMEOUT_S) as client:
        client.stat(paths.ROOT)  # any master answers a ping, so find the leader first
        slowest_s = 0.0
        while True:
            begun_s = time.monotonic()
            core_of(client).ask(m.Ping(), m.Pong)
            slowest_s = max(slowest_s, time.monotonic() - begun_s)
            if parent.poll(PING_INTERVAL_S):
                parent.recv()
                parent.send(slowest_s)
                slowest_s = 0.0


class Run:
    """`pauses_s` has the longest pause of each request in each dimension."""

    def __init__(self, client: DfsClient, prober: Connection) -> None:
        self.client, self.prober = client, prober
        self.pauses_s: defaultdict[str, float] = defaultdict(float)

    def do(self, kind: Any, *arguments: Any, **keywords: Any) -> Any:
        core = core_of(self.client)
        if issubclass(kind, m.Mutation):
            reply = core.change(lambda call: kind(call, *arguments, **keywords), m.Message)
        else:
            reply = core.ask(kind(*arguments, **keywords), m.Message)
        if isinstance(reply, m.ErrorReply):
            raise reply.error()
        return getattr(reply, "status", reply)

    def term(self) -> int:
        return max(it.term for it in self.client.master_statuses() if isinstance(it, MasterStatus))

    def send(self, dimension: str, site: Site, case: Case) -> None:
        arguments = case.arguments(site)
        if any(chunk.servers for chunk in arguments.get("chunks", ())):  # no server has them; the restore removes them
            servers = (self.do(m.GetClusterStatus).servers[0].info.server_id,)
            arguments["chunks"] = tuple(replace(chunk, servers=servers) for chunk in arguments["chunks"])
        self._pause_s()
        with suppress(LimitExceeded, DirectoryNotEmpty):  # a versioned directory cannot be deleted
            self.do(case.kind, **arguments)
        self._record(f"{case}: {dimension}")
        if issubclass(case.kind, m.Mutation):
            with suppress(NotFound):
                self.do(m.Delete, site.sibling, recursive=True, skip_trash=True)
            self.do(m.RestoreSnapshot, ROOT, SNAPSHOT, paths.basename(site.top))
            self.do(m.ListTree, site.top, "", 1)  # waits for the end of the restore
            self._record(f"RestoreSnapshot: {dimension}")

    def _record(self, name: str) -> None:
        self.pauses_s[name] = max(self.pauses_s[name], self._pause_s())

    def _pause_s(self) -> float:
        self.prober.send(None)
        return float(self.prober.recv())


def loop(run: Run, dimensions: Sequence[str], seconds: float) -> int:
    """Build the states, send the requests, print the results, and return the number of elections."""
    first_term, sites = run.term(), {}
    for number, dimension in enumerate(dimensions):
        print(f"building {dimension} ...", file=sys.stderr, flush=True)
        sites[dimension] = build_site(run.do, dimension, f"{ROOT}/{number:02}")
    run.do(m.CreateSnapshot, ROOT, SNAPSHOT)
    cases = {str(case): case for case in CASES}
    requests = [(dimension, site, cases[name]) for dimension, site in sites.items() for name in WORST[dimension]]
    end_s, count = time.monotonic() + seconds, 0
    while count < len(requests) or time.monotonic() < end_s:
        dimension, site, case = requests[count % len(requests)]
        print(f"{end_s - time.monotonic():.0f} s left, {case}: {dimension} ...", file=sys.stderr, flush=True)
        run.send(dimension, site, case)
        count += 1
    for name in sorted(run.pauses_s, key=run.pauses_s.__getitem__, reverse=True)[:SHOWN_MAX]:
        print(f"{run.pauses_s[name]:7.3f} s  {name}")
    elections = run.term() - first_term
    print(f"{count} requests, {elections} elections")
    return elections


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=300.0, help="duration of the loop (default: %(default)s)")
    parser.add_argument("--dimensions", nargs="+", choices=WORST, default=list(WORST), metavar="NAME")
    options = parser.parse_args()
    exit_on_signals()
    with ClusterUnderTest(chunk_servers=3) as cluster, cluster.client(timeout_s=TIMEOUT_S) as client:
        ours, theirs = multiprocessing.Pipe()
        prober = multiprocessing.get_context("spawn").Process(target=probe, args=(cluster.access, theirs), daemon=True)
        prober.start()
        theirs.close()
        try:
            elections = loop(Run(client, ours), options.dimensions, options.seconds)
        finally:
            prober.kill()
    sys.exit(1 if elections else 0)


if __name__ == "__main__":
    main()
