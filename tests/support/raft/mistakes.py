"""What people do to the folders, files and machines of simulated masters, by mistake or because a page told them.

Copies of folders are put back, old machines are switched on again beside those that replaced them, and cluster.ini
files lack masters.

One master at a time may have lost its word: two of three would have forgotten together what they promised to each
other, and then the masters rightly wait for a person. `restore_all` does just that, at the end of a run.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from dfs.errors import ConfigError, DfsError, StorageCorrupt
from tests.support.doubles.virtual_disk import Files, VirtualDisk
from tests.support.raft.world import MasterHost, RaftWorld

MISTAKES = ("copy", "put_back", "wipe", "old_machine", "short_file")


class Mistakes:
    """Makes them. Names of methods are those of faults, and what they need may be missing: then nothing happens."""

    def __init__(
        self,
        world: RaftWorld,
        rng: random.Random,
        say: Callable[[str], None],
        start: Callable[[MasterHost], None],
    ) -> None:
        self._world, self._rng, self._say, self._start = world, rng, say, start
        self._copies: dict[str, Files] = {}  # by master: what `cp -a` took of its folder
        self._removed: dict[str, VirtualDisk] = {}  # by master: what its old machine still has
        self.unnoticed: set[str] = set()  # masters whose disk was set back, until one of them stops for it
        self._forgetful = set(world.hosts)  # masters whose word may not count yet

    # --- folders and disks

    def copy(self, host: MasterHost) -> None:
        """Copy the folder of a member."""
        if self._is_member(host):
            self._say(f"the folder of {host.name} is copied")
            self._copies[host.name] = host.disk.copy_files()

    def put_back(self, host: MasterHost) -> None:
        """Replace a master's folder by its copy, while another one is away as often as not."""
        files = self._copies.get(host.name)
        if files is None or not self._may_forget(host):
            return
        self._say(f"an older copy of {host.name}'s folder is put back")
        host.die(with_power=False)
        host.put_back(files)
        self._forgetful.add(host.name)
        if self._rng.random() < 0.6:
            self._rng.choice([one for one in self._world.hosts.values() if one is not host]).die(with_power=False)

    def wipe(self, host: MasterHost) -> None:
        """Replace a master by an empty one; only when all are members, as docs/admin/operating.md asks."""
        if not all(self._is_member(one) for one in self._world.hosts.values()):
            return
        others = [one.life for one in self._world.hosts.values() if one is not host and one.life is not None]
        if not any(life.log.node.journal.term for life in others):
            return  # nobody else has voted yet: the cluster is founded anew, and a vote for itself was no promise
        self._say(f"{host.name} is replaced by a machine with an empty disk")
        host.die(with_power=True)
        self._removed[host.name] = host.disk
        host.use_disk(VirtualDisk(host.rng))
        self._forgetful.add(host.name)

    def old_machine(self, _host: MasterHost) -> None:
        """Switch on a machine that was replaced, beside the new one or while that is away."""
        names = [name for name in sorted(self._removed) if self._is_member(self._world.hosts[name])]
        if not names:
            return
        name = self._rng.choice(names)
        old = self._world.switch_on_replaced(name, self._removed.pop(name))
        self._say(f"the old machine of {name} is switched on again")
        self._start(old)
        if self._rng.random() < 0.5:
            self._world.hosts[name].die(with_power=True)

    def set_back(self, host: MasterHost, files: Files) -> None:
        """Give a disk the content that it had. The others have to notice: the master cannot."""
        self._say(f"the disk of {host.name} is set back")
        host.die(with_power=False)
        host.disk.set_back(files)
        self.unnoticed.add(host.name)

    def restore_all(self) -> None:
        """Put back copies of all masters at once. One is of today: without any entry the cluster would be new."""
        today = next(iter(self._world.hosts.values()))
        for host in self._world.hosts.values():
            host.die(with_power=False)
            files = host.disk.copy_files() if host is today else self._copies.get(host.name) or host.disk.copy_files()
            host.put_back(files)
            self._forgetful.add(host.name)

    def _is_member(self, host: MasterHost) -> bool:
        """Whether a master runs and says that it is one; from then on its word counts."""
        is_member = host.life is not None and host.life.is_started and host.life.log.node.membership.is_member
        if is_member:
            self._forgetful.discard(host.name)
        return is_member

    def _may_forget(self, host: MasterHost) -> bool:
        hosts = [one for one in self._world.hosts.values() if one is not host]
        return all(self._is_member(one) or one.name not in self._forgetful for one in hosts)

    # --- files

    def short_file(self, host: MasterHost) -> None:
        """Start a member again with a cluster.ini that lacks another master, or all of them."""
        if not self._is_member(host):
            return
        others = [name for name in self._world.hosts if name != host.name]
        kept = self._rng.sample(others, self._rng.choice((0, 0, len(others) - 1)))
        self._say(f"the cluster.ini of {host.name} has {', '.join([host.name, *kept])} only")
        host.die(with_power=False)
        host.listed = frozenset([host.name, *kept])
        self._world.loop.call_later(self._rng.uniform(0.5, 2.0), self.mend_file, host)

    def mend_file(self, host: MasterHost) -> None:
        """Give a master the right file; one that runs with another is started again."""
        if host.listed:
            host.listed = frozenset()
            host.die(with_power=False)

    def is_refusal(self, host: MasterHost, error: DfsError) -> bool:
        """Whether a master that does not start, or go on, is right: its file is short, or its disk is an old one."""
        if isinstance(error, StorageCorrupt) and host.name in self.unnoticed:
            self.unnoticed.remove(host.name)
            return True
        return isinstance(error, ConfigError) and (bool(host.listed) or host.is_replaced)
