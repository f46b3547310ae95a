"""The commands judge coded files by their groups, on a real cluster that loses one server after another."""

import http.client
import json
import random
from contextlib import closing
from functools import partialmethod

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.api.inspection import Inspection
from dfs.mirror import pull
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.erasure.cluster import CHUNK_SIZE, CodedCluster
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.full

SETTINGS = {"dead_after": "3 s", "repair_after": "3 s", "compaction": "no", "scrub_period": "0 s"}


class Operator:
    """Runs commands in this process."""

    def __init__(self, cluster):
        self.cluster = cluster
        settings = cluster.folder / "metadata.json"
        self._runner = CliRunner(env={"DFS_CONFIG": str(cluster.config_path), "DFS_SETTINGS": str(settings)})

    def run(self, line, client=None):
        result = self._runner.invoke(cli, [*line.split(), "--json"], obj=Cli(client=client), catch_exceptions=False)
        assert result.stdout, result.stderr
        return json.loads(result.stdout)

    def fsck(self, options, **expected):
        summary = self.run(f"fsck /d {options}")["summary"]
        assert {key: summary[key] for key in expected} == expected

    def metrics(self):
        with closing(http.client.HTTPConnection(self.cluster.config.masters[0].metrics_address, timeout=60)) as port:
            port.request("GET", "/metrics")
            return set(port.getresponse().read().decode().splitlines())

    def rehearsal(self):
        """Return the numbers of possibly unreadable and of under-replicated files, with those in the snapshot."""
        self.run("admin backup")
        found = []

        def is_rehearsed():  # the leader may replace the backup meanwhile
            found[:] = [it["files"] for it in self.run("admin backup --verify") if it["files"]]
            return bool(found)

        wait_until(is_rehearsed, WAIT_S, "a backup is rehearsed")
        return found[0]["unknown"]["count"] + found[0]["unreadable"]["count"], found[0]["under_replicated"]["count"]

    def lose(self, name, losses):
        self.cluster.kill(name)
        self.cluster.wait_dead(name)
        wait_until(
            lambda: self.run("admin report")["erasure"]["server_losses"] == losses, WAIT_S, "the loss is counted"
        )


def test_a_chunk_is_missing_only_if_it_cannot_be_decoded(tmp_path, monkeypatch):
    monkeypatch.setattr(Inspection, "survey", partialmethod(Inspection.survey, page_size=2))  # pages share the group
    with (
        MemoryCluster(tmp_path, chunk_servers=1, replication=1) as origin,
        origin.client() as source,
        CodedCluster(tmp_path, masters=1, settings=SETTINGS) as cluster,
    ):
        operator, admin = Operator(cluster), cluster.admin
        for number in range(4):
            source.put(random.Random(number).randbytes(CHUNK_SIZE), f"/d/{number}", parents=True)
        source.snapshots.create("/d", "s")
        pull(source, "/d", admin, "/d")
        assert operator.run("erasure set /d 4+2 --after 0s")["code"] == "4+2"
        (group,) = cluster.wait_converted("/d")
        homes = [names[0] for names in group.servers]
        operator.fsck("--verify --snapshots", is_healthy=True, verified_replicas=6, coded_rack_losses=1)
        assert operator.rehearsal() == (0, 0)
        samples = {'dfs_chunks_by_live_replicas{replicas="3+"} 4.0', 'dfs_erasure_losses_tolerated{domain="rack"} 1.0'}
        wait_until(lambda: samples <= operator.metrics(), WAIT_S, "the metrics count the coded chunks")

        next(it for it in cluster.replicas(homes[5]) if it.handle == group.members[5]).damage()
        operator.fsck("--verify", is_healthy=False, is_readable=True, corrupt_replicas=1, coded_server_losses=1)
        wait_until(lambda: operator.run("fsck /d --verify")["summary"]["is_healthy"], WAIT_S, "the parity is rebuilt")

        for name in homes[:2]:  # which postpones the extra replicas
            admin.servers.maintain(name, 3600)
        cluster.kill(homes[0])
        operator.lose(homes[1], losses=0)
        operator.fsck("--verify", missing_chunks=0, bad_file_count=4, verified_replicas=4)
        with admin.as_key(admin.keys.create("reader", "/d", "read,list")) as keyed:
            report = operator.run("fsck /d", keyed)
        assert report["summary"]["is_readable"]
        assert not report["files"][0]["chunks"][0]["erasure"]["members"]
        assert operator.run("explain /d/0")["chunks"][0]["erasure"]["server_losses"] == 0
        assert operator.rehearsal() == (0, 8)
        assert pull(source, "/d", admin, "/d", verify=True).differences == ()

        operator.lose(homes[5], losses=-1)
        operator.fsck("", missing_chunks=2, is_readable=False)
        assert operator.rehearsal() == (4, 4)
        assert len(pull(source, "/d", admin, "/d", verify=True).differences) == 2
