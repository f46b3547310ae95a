"""A cluster that is created with `encrypt = yes` never has the feature level at which nodes accept plaintext."""

from dfs.chunk.heartbeat import ClusterFacts
from dfs.errors import Overloaded
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.healing import run
from tests.support.in_process.masters import FakeChunkServer, MasterTrio, tasks_of


def test_neither_a_chunk_server_nor_the_first_change_takes_the_initial_level_for_final() -> None:
    async def test() -> None:
        trio, facts = await MasterTrio(encrypt=True).start(), ClusterFacts()
        server = FakeChunkServer(trio, 1)
        facts.update(await server.beat(), facts.request_time_s())
        assert not facts.is_reported
        assert isinstance(await trio.refused(m.MakeDirectory(trio.call(), "/first")), Overloaded)
        await tasks_of(trio.leader, "founding")[0].run_once()
        facts.update(await server.beat(), facts.request_time_s())
        assert (facts.is_reported, facts.level) == (True, LEVEL)

    run(test())
