"""Generated histories of file changes, administration, faults and recoveries, after which the cluster must converge."""

import asyncio

from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.convergence import converge, delete_everything
from tests.support.sim.cluster.events import administration, clients, master_faults, server_faults, versions
from tests.support.sim.cluster.events.partial_failures import inject_partial_failures
from tests.support.sim.cluster.events.run import DIRECTORIES, DURATION_S, SNAPSHOTS, Events, Run

TOPOLOGIES = (  # the rack of each server, and the codes
    ("abc", ("2+1",)),
    ("abcd", ("2+1", "3+1", "2+2")),
    ("aabbcc", ("4+2", "3+2", "2+1")),
    ("aaabb", ("2+2",)),
    ("abcd", ("2+2", "2+1")),
    ("aaaaaa", ("3+2", "2+3", "4+1")),
    ("abcde", ("2+1", "3+2")),
    ("abcdefg", ("4+2", "2+1", "3+3")),
    ("abc", ("2+1",)),
    ("aabbccd", ("4+2", "3+1")),
    ("aaabbbccc", ("4+2", "2+2", "5+3")),
)
SHARED_MACHINES = (  # the same, and the machine of each server
    ("------", ("4+2", "2+1"), "xxyyzz"),
    ("a-b-cc", ("4+2", "3+2"), "xXyyzZ"),
    ("ababab", ("4+2", "2+2"), "xxyyzz"),
    ("aaaaa", ("2+2",), "xxXyy"),
    ("aaaabb", ("2+2",), "xxyYzz"),
    ("aabb", ("2+2",), "xxxx"),
)
LAYOUTS = (*((*it, "") for it in TOPOLOGIES), *SHARED_MACHINES)
EVENTS = Events(clients.EVENTS | administration.EVENTS | server_faults.EVENTS | master_faults.EVENTS)
CHECK_EVERY_S = 20  # between two checks of the invariants of the state
OLD_EVERY = 10  # one in so many histories begins with the conversion of an old state
SMALL_BUDGET_EVERY = 4  # in one of so many histories, each batch and step ends after its first entry
VERSIONED_FIRST = 1_000_000  # seeds from this one on have versioned directories
VERSIONED_LAYOUTS = [it for it in LAYOUTS if len(it[0]) <= 4]  # more servers cost time, and do not affect versions
STEP_LIMITS = {  # of which those seeds choose one each
    "dfs.master.state.versions.sweeps.STEP_MAX": (1, 1, 2, 200),
    "dfs.master.state.tree.restore.STEP_MAX": (4, 16, 4000),
    "dfs.master.files.version_expiry.STEP_MAX": (2, 7, 200),
}


class History:
    """The history of one seed. Events overlap, and faults end by themselves."""

    def __init__(self, seed: int) -> None:
        self._is_versioned = seed >= VERSIONED_FIRST
        layouts = VERSIONED_LAYOUTS if self._is_versioned else LAYOUTS
        racks, codes, machines = layouts[seed % len(layouts)]
        level = LEVEL_PREVIOUS if seed % 10 == 9 else LEVEL
        self.cluster = SimCluster(racks, seed, machines=machines, level=level, balance=bool(seed % 2))
        self._seed, self._run = seed, Run(self.cluster, racks, codes, EVENTS)
        self._is_old = seed % OLD_EVERY == OLD_EVERY - 2 and not self._is_versioned
        if self._is_old:
            self.cluster.limits["dfs.master.state.old_formats.index_build.STEP_MAX"] = 1
            self.cluster.paused.add("backup")
        if self._is_versioned:
            self.cluster.limits |= {name: self.cluster.rng.choice(values) for name, values in STEP_LIMITS.items()}
        if seed % SMALL_BUDGET_EVERY == SMALL_BUDGET_EVERY - 1:
            self.cluster.limits["dfs.master.state.tree.budget.WORK_MAX"] = 1

    def run(self) -> SimCluster:
        try:
            self.cluster.run(self._generate)
        except BaseException as error:
            error.add_note(f"trace: make sim SEED={self._seed}")
            raise
        return self.cluster

    async def _generate(self, cluster: SimCluster) -> None:
        run, rng = self._run, cluster.rng
        await self._prepare(cluster)
        run.spawn(inject_partial_failures(cluster, self._seed))
        recovery, events_per_s, check_s = run.spawn(master_faults.recover(run)), rng.choice((0.5, 1.0, 1.5)), 0.0
        while cluster.now < DURATION_S:
            run.happen()
            if self._is_versioned:
                versions.happen(run)
            await cluster.step(rng.expovariate(events_per_s))
            cluster.oracle.protection.check_verdict()
            if cluster.now > check_s:
                cluster.check()
                check_s = cluster.now + CHECK_EVERY_S
        run.has_ended = True
        await asyncio.wait([recovery])
        await converge(cluster, run.tasks)
        await delete_everything(cluster, SNAPSHOTS)

    async def _prepare(self, cluster: SimCluster) -> None:
        """Store the first files, and choose the faults that last for the whole history."""
        run, rng = self._run, cluster.rng
        for directory in DIRECTORIES:
            await cluster.change(m.MakeDirectory, directory)
        if self._is_old:
            await self._convert(cluster)
        if rng.random() < 0.7:
            await cluster.change(m.SetErasure, "/cold", run.codes[0], 0)
        for _ in range(6):
            await cluster.put(run.path(), run.lengths(), rng.choice((2, 3)))
        if self._is_versioned:
            await versions.prepare(run)
        cluster.reply_loss_rate, cluster.outcome_loss_rate = rng.choice((0, 0, 0.1)), rng.choice((0, 0, 0.03))
        cluster.wrong_parity_rate, cluster.after_request = rng.choice((0, 0.05)), self._interrupt
        for server in cluster.servers:
            server.page_size = rng.choice((3, m.REPORT_PAGE_MAX))

    async def _convert(self, cluster: SimCluster) -> None:
        """Store files at an old feature level, and replace the leader at random until they are converted."""
        run, rng = self._run, cluster.rng
        for _ in range(4):
            await cluster.put(run.path(), run.lengths(), 3)
        await cluster.recovery.restart_at(rng.randrange(1, LEVEL_PREVIOUS))
        cluster.paused.remove("backup")
        cluster.outcome_loss_rate = 0.1
        while cluster.leader is None or cluster.master.conversion.is_pending:
            await cluster.step(rng.uniform(0, 4 * cluster.commit_s))
            if (leader := cluster.leader) is not None and rng.random() < 0.3:
                cluster.count("leader killed in a conversion")
                leader.stop()
                leader.start()
        cluster.outcome_loss_rate = 0.0
        await cluster.step(cluster.config.dead_after_s)

    async def _interrupt(self, request: object) -> None:
        """Let events happen and time pass in the middle of a job, or between a plan and its jobs."""
        run = self._run
        if not (run.has_ended or isinstance(request, m.Ping | m.ListBackups)) and run.rng.random() < 0.03:
            run.happen()
            # A verification proves nothing about the time after it, however long its reply takes.
            await asyncio.sleep(0.1 if isinstance(request, m.VerifyReplica) else run.rng.choice((0.1, 1, 2, 7)))
