"""Random histories of a versioned directory, whose true tree is recorded after each step. SEEDS=1000 runs longer.

A restore must reproduce the tree of its time, or name each difference. Restores are steps of the history too.
"""

import os
import random
import stat
from contextlib import suppress

import pytest

from dfs import errors, paths
from dfs.client import VersioningState
from dfs.client.core import core_of
from dfs.master.state.levels import LEVEL_VERSIONS
from dfs.master.state.queries import past
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions import spans, sweeps
from dfs.net import messages as m
from dfs.net.directory_keys import IMPLICIT
from dfs.net.parts import NewAttributes
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.timed_cluster import TimedCluster
from tests.support.tiers import sampled

ROOT = "/t/v"
REFUSALS = (
    *(errors.AlreadyExists, errors.Conflict, errors.DirectoryNotEmpty, errors.InvalidArgument, errors.IsADirectory),
    *(errors.LinkLoop, errors.NotADirectory, errors.NotFound, errors.NotPermitted),
)


def without_permissions(tree):
    return {name: it[:-3] if isinstance(it, str) else it for name, it in tree.items()}


class History:
    def __init__(self, cluster, client, seed):
        self.cluster, self.client, self.rng, self.states = cluster, client, random.Random(seed), []
        losses = [self.write_in_place, self.remove_versions, self.expire, self.change_state]
        self.losses = [it for it in losses if seed % 4 and self.rng.random() < 0.6]
        self.has_changed_modes, self.may_have_gaps = False, bool(self.losses)
        client.make_directory(ROOT, parents=True)

    def path(self, existing):
        tree = [*self.cluster.tree(ROOT)][1:]
        if tree and self.rng.random() < existing:
            return ROOT + self.rng.choice(tree)
        return "/".join([ROOT, *self.rng.choices(["a", "a.b", "c", "d"], k=self.rng.choice([1, 1, 2, 2, 3]))])

    def advance(self, count):
        for _ in range(count):
            with suppress(*REFUSALS):
                self.rng.choice([self.change] * 8 + self.losses)()
            self.record()

    def record(self):
        for path, status in self.client.walk("/t"):  # waits for sweeps
            if not status.file_count and IMPLICIT in self.cluster.parts.keeper.node(path).attributes.xattrs:
                self.may_have_gaps = True  # such a directory is recorded only beside the versions of its files
        self.states.append((self.cluster.mark(), self.cluster.tree(ROOT)))

    def change(self):
        client, rng, one, two = self.client, self.rng, self.path(0.9), self.path(0.25)
        flag, data = rng.random() < 0.5, rng.randbytes(rng.randrange(3))
        changes = [
            *[lambda: client.put(data, two, parents=True, overwrite=True)] * 4,
            lambda: client.make_directory(two, parents=True, attributes=NewAttributes(rng.choice([0o750, 0o711]))),
            lambda: client.objects(ROOT).put(two[len(ROOT) + 1 :], data),
            lambda: client.objects(ROOT).delete_many([one[len(ROOT) + 1 :] + "/" * flag]),
            lambda: client.remove_directory(one),
            lambda: client.symlink(rng.choice("acx"), two),
            lambda: client.create_file(two, NewAttributes(stat.S_IFIFO | 0o600)),
            *[lambda: client.link(one, two, follow_symlinks=False)] * 2,
            *[lambda: client.delete(one, recursive=True, skip_trash=flag)] * 2,
            *[lambda: client.rename(one, two, overwrite=True)] * 2,
            lambda: client.rename(*rng.sample([one if flag else two, "/t/outside"], 2), overwrite=True),
            lambda: core_of(client).change(lambda call: m.Exchange(call, one, self.path(1)), m.StatReply),
            lambda: client.copy(one, two, recursive=True, preserve=flag),
            lambda: client.undelete(rng.choice([it.path for it in client.list_trash()] or [two])),
            lambda: client.utime(one, (1, 1) if flag else None, follow_symlinks=False),
            lambda: client.snapshots.create("/t", rng.choice("pqrs")),
            lambda: client.snapshots.restore("/t", rng.choice("pqrs"), "v"),
            lambda: self.cluster.clock.advance(60),
        ]
        rng.choice(changes)()

    def write_in_place(self):
        client, rng, one, two = self.client, self.rng, self.path(0.6), self.path(0.25)
        client.touch(one)
        for _ in range(rng.randint(1, 3)):
            self.record()
            changes = [
                *[lambda: client.write_at(one, rng.randrange(4), b"w")] * 3,
                lambda: client.truncate(one, rng.randrange(3)),
                lambda: client.rename(one, two, overwrite=True),
                lambda: (client.link(one, two), self.record(), client.delete(one)),
            ]
            rng.choice(changes)()

    def remove_versions(self):
        versioning, rng = self.client.versioning, self.rng
        versions = [(it.path, it.version_id) for it in versioning.history(ROOT, recursive=True)]
        changes = [
            *[lambda: versioning.remove(*rng.choice(versions or [[ROOT]]), skip_trash=rng.random() < 0.5)] * 5,
            lambda: versioning.remove(self.path(0.5)),
            self.client.empty_trash,
        ]
        rng.choice(changes)()

    def expire(self):
        self.client.versioning.set(ROOT, keep_s=self.rng.choice([0, 3, 70]), keep_count=self.rng.choice([0, 0, 1, 2]))
        self.cluster.expire(ROOT, self.rng.choice([None, None, 2]))
        self.client.versioning.set(ROOT, keep_s=self.rng.choice([0, 86400]), keep_count=0)

    def change_state(self):
        self.client.versioning.set(ROOT, self.rng.choice([*VersioningState, VersioningState.ENABLED]))

    def check_restore(self, complete_ms):
        """Restore the directory or a part of it to one of the recorded times."""
        rng, restore = self.rng, self.client.versioning.restore_at
        at_ms, whole = rng.choice(self.states)
        parts = [it for it in whole if isinstance(self.cluster.parts.keeper.node(paths.parent(ROOT + it)), Directory)]
        part = rng.choice(parts) if rng.random() < 0.3 else ""
        target = f"/copy{len(self.states)}" if rng.random() < 0.4 else ROOT + part
        wanted = {name[len(part) :]: it for name, it in whole.items() if f"{name}/".startswith(f"{part}/")}
        before, may_fail = self.cluster.tree(target), self.may_have_gaps or at_ms < complete_ms
        try:
            plan = restore(ROOT + part, at_ms, target=target, dry_run=True)
        except errors.NotFound:
            if may_fail:
                return
            raise
        assert self.cluster.tree(target) == before
        report = restore(ROOT + part, at_ms, target=target)
        self.record()
        assert report.steps == plan.steps
        assert may_fail or not report.failures
        assert report.failures or not restore(ROOT + part, at_ms, target=target, dry_run=True).steps
        found, named = self.cluster.tree(target), [path for path, _ in report.failures]
        if self.has_changed_modes:  # which makes no version
            found, wanted = without_permissions(found), without_permissions(wanted)
        self.has_changed_modes |= any(it.action == "chmod" for it in report.steps)
        for name in wanted.keys() | found.keys():
            assert found.get(name) == wanted.get(name) or any(paths.is_below(target + name, it) for it in named), name
            assert name in found or name not in before or type(before[name]) is not type(wanted.get(name)), name


@pytest.mark.long
@pytest.mark.guarantee("A restore to a time is exact, or fails")
@pytest.mark.parametrize("seed", sampled(range(int(os.environ.get("SEEDS", "60"))), range(8)))
def test_a_restore_reproduces_the_tree_or_names_each_difference(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(past, "VISITS_MAX", 7)
    monkeypatch.setattr(sweeps, "STEP_MAX", 3)
    if seed % 4 == 1:
        monkeypatch.setattr(spans, "GAPS_MAX", 2)
    monkeypatch.setattr("dfs.master.conversion.LEVEL_PREVIOUS", LEVEL_VERSIONS)  # to write a history at that level
    with TimedCluster(tmp_path, LEVEL if seed % 5 else LEVEL_VERSIONS) as cluster, cluster.client() as client:
        history = History(cluster, client, seed)
        history.advance(8)
        client.versioning.set(ROOT, VersioningState.ENABLED)
        history.advance(8)
        cluster.upgrade()
        complete_ms = cluster.mark()
        for _ in range(3):
            history.advance(20)
            if client.versioning.effective(ROOT) is None or history.rng.random() < 0.8:
                client.versioning.set(ROOT, VersioningState.ENABLED)
            for _ in range(4):
                history.check_restore(complete_ms)
        cluster.masters[0].state.check_invariants()
