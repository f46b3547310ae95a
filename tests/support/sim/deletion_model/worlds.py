"""The worlds of the model. Each combines a few kinds of events, without a limit on how often they happen."""

from dfs.master.deletion.trust import Doubt
from tests.support.sim.deletion_model import events as e
from tests.support.sim.deletion_model.explorer import World
from tests.support.sim.deletion_model.state import Server, State

HOLDER, EMPTY, TAIL = Server("replica", is_listed=True), Server(), Server(extra="tail")
MISMATCHED = Server("mismatched replica")
GROUP = (HOLDER._replace(role="home"), HOLDER, *[HOLDER._replace(role="partner")] * 2)

SERVER_FAULTS = (e.outages, e.reports, e.lost_disks, e.corruption)
FILE_LIFE = (e.puts, e.file_deletions, e.backups)


def _restored(*servers: Server, **fields: object) -> State:
    return State(servers, doubt=Doubt.SEARCHING, is_earlier=True, was_replaced=True)._replace(**fields)


PUT = {"a put has written to c1 and c2": State((Server("replica"),) * 2, status="uncommitted", has_client=True)}
OPEN_TAILS = {
    "c1 and c2 have an open tail with records": State((TAIL, TAIL), status="open tail", has_records=True),
    "c1 and c2 have an empty open tail": State((TAIL, TAIL), status="open tail"),
}

WORLDS = {
    "healing": World(
        {"c1 and c2 have the chunk": State((HOLDER, HOLDER, EMPTY))},
        (*SERVER_FAULTS, e.scrubs, e.repairs, e.trims, e.elections),
    ),
    "tails": World(
        {"c3 missed the seal on c1 and c2": State((HOLDER, HOLDER, TAIL._replace(link="silent")))},
        (*SERVER_FAULTS, e.repairs, e.seals, e.elections, e.file_deletions, e.backups),
    ),
    "mismatches": World(
        {
            "a restored state sealed c1 at another length than the newer state sealed c2; c3 has the tail": _restored(
                HOLDER, MISMATCHED, TAIL, goal=1, other_state="mismatched replica"
            )
        },
        (*SERVER_FAULTS, e.repairs, e.doubts),
    ),
    "restores": World(
        PUT,
        (*SERVER_FAULTS, *FILE_LIFE, e.scrubs, e.removals, e.restores, e.rollbacks, e.doubts),
    ),
    "strays": World(
        {**PUT, **OPEN_TAILS},
        (e.reports, e.corruption, e.scrubs, *FILE_LIFE, e.seals, e.restores, e.rollbacks, e.lost_states, e.doubts),
    ),
    "groups": World(
        {
            "c1 and c2 have the chunk, which is about to be coded": State(GROUP, backup="chunk"),
            "a restored state has a group that the newer state lacks": _restored(
                *GROUP, is_coded=True, backup="chunk and parity", other_state="replica"
            ),
        },
        (e.outages, e.reports, e.lost_disks, e.repairs, e.trims, e.conversions, e.backups, e.doubts),
    ),
    "delayed surplus": World(
        {"c1, c2 and c3 have a chunk with a goal of 2": State((HOLDER,) * 3)},
        (e.outages, e.reports, e.lost_disks, e.repairs, e.trims, e.elections),
        "delayed",
    ),
    "delayed damage": World(
        {"c1 and c2 have a chunk with a goal of 1": State((HOLDER, HOLDER), goal=1)},
        (e.corruption, e.scrubs, e.repairs, e.trims),
        "delayed",
    ),
    "delayed tail": World(
        {"c2 missed the seal of a chunk with a goal of 1": State((HOLDER, TAIL), goal=1)},
        (*SERVER_FAULTS, e.repairs, e.trims, e.elections),
        "delayed",
    ),
    "delayed group": World(
        {"c1 and c2 have a member of a group": State(GROUP, is_coded=True, backup="chunk and parity")},
        (e.outages, e.reports, e.corruption, e.repairs, e.trims, e.elections),
        "delayed",
    ),
    "delayed garbage": World(
        {"c1 and c2 have a chunk with a goal of 1": State((HOLDER, HOLDER), goal=1)},
        (e.reports, e.trims, e.elections, *FILE_LIFE, e.restores, e.rollbacks, e.doubts),
        "delayed",
    ),
}
