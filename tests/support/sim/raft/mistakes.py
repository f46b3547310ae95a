"""Operator errors in the simulation.

An old copy of a data directory is restored, a replaced machine is powered on next to its replacement, or a cluster.ini
omits some masters.

Only one master at a time may lose its state. If two of three did, the masters would correctly wait for an operator.
`restore_all` tests that case at the end of a run.
"""

import random
from collections.abc import Callable

from dfs.errors import ConfigError, DfsError, StorageCorrupt
from tests.support.doubles.virtual_disk import Files, VirtualDisk
from tests.support.sim.raft.world import MasterHost, RaftWorld

MISTAKES = ("copy", "put_back", "wipe", "old_machine", "short_file")


class OperatorErrors:
    """The injector of operator errors. Methods are named after faults, and do nothing if a precondition is unmet."""

    def __init__(
        self,
        world: RaftWorld,
        rng: random.Random,
        send_now: Callable[[str], None],
        start: Callable[[MasterHost], None],
    ) -> None:
        self._world, self._rng, self._trace, self._start = world, rng, send_now, start
        self._copies: dict[str, Files] = {}  # by master: a `cp -a` copy of its data directory
        self._removed: dict[str, VirtualDisk] = {}  # by master: the disk of its replaced machine
        self.unnoticed: set[str] = set()  # masters with a rolled-back disk that have not yet stopped because of it
        self._not_joined = set(world.hosts)  # masters that may not have joined yet

    # --- data directories and disks

    def copy(self, host: MasterHost) -> None:
        """Copy a member's data directory."""
        if self._is_member(host):
            self._trace(f"the data directory of {host.name} is copied")
            self._copies[host.name] = host.disk.copy_files()

    def put_back(self, host: MasterHost) -> None:
        """Restore a master's data directory from its copy, often while another master is down."""
        files = self._copies.get(host.name)
        if files is None or not self._may_forget(host):
            return
        self._trace(f"an old copy of {host.name}'s data directory is restored")
        host.die(with_power=False)
        host.put_back(files)
        self._not_joined.add(host.name)
        if self._rng.random() < 0.6:
            self._rng.choice([one for one in self._world.hosts.values() if one is not host]).die(with_power=False)

    def wipe(self, host: MasterHost) -> None:
        """Replace a master with an empty one, but only if all are members, as docs/admin/recovery.md requires."""
        if not all(self._is_member(one) for one in self._world.hosts.values()):
            return
        others = [one.process for one in self._world.hosts.values() if one is not host and one.process is not None]
        if not any(process.log.node.journal.term for process in others):
            return  # no other master has voted, so the cluster would bootstrap again and could repeat a term
        self._trace(f"{host.name} is replaced by a machine with an empty disk")
        host.die(with_power=True)
        self._removed[host.name] = host.disk
        host.use_disk(VirtualDisk(host.rng))
        self._not_joined.add(host.name)

    def old_machine(self, _host: MasterHost) -> None:
        """Power on a replaced machine, while its replacement is either running or down."""
        names = [name for name in sorted(self._removed) if self._is_member(self._world.hosts[name])]
        if not names:
            return
        name = self._rng.choice(names)
        old = self._world.switch_on_replaced(name, self._removed.pop(name))
        self._trace(f"the old machine of {name} is powered on again")
        self._start(old)
        if self._rng.random() < 0.5:
            self._world.hosts[name].die(with_power=True)

    def set_back(self, host: MasterHost, files: Files) -> None:
        """Roll a disk back in place. Only the other masters can detect this."""
        self._trace(f"the disk of {host.name} is rolled back")
        host.die(with_power=False)
        host.disk.set_back(files)
        self.unnoticed.add(host.name)

    def restore_all(self) -> None:
        """Restore copies on all masters. One copy is current, since without any log the cluster would look new."""
        today = next(iter(self._world.hosts.values()))
        for host in self._world.hosts.values():
            host.die(with_power=False)
            files = host.disk.copy_files() if host is today else self._copies.get(host.name) or host.disk.copy_files()
            host.put_back(files)
            self._not_joined.add(host.name)

    def _is_member(self, host: MasterHost) -> bool:
        """Return whether a master is running as a member, and if so record that it has joined."""
        is_member = host.process is not None and host.process.is_started and host.process.log.node.membership.is_member
        if is_member:
            self._not_joined.discard(host.name)
        return is_member

    def _may_forget(self, host: MasterHost) -> bool:
        hosts = [one for one in self._world.hosts.values() if one is not host]
        return all(self._is_member(one) or one.name not in self._not_joined for one in hosts)

    # --- configuration files

    def short_file(self, host: MasterHost) -> None:
        """Restart a member with a cluster.ini that omits one or all of the other masters."""
        if not self._is_member(host):
            return
        others = [name for name in self._world.hosts if name != host.name]
        kept = self._rng.sample(others, self._rng.choice((0, 0, len(others) - 1)))
        self._trace(f"the cluster.ini of {host.name} lists only {', '.join([host.name, *kept])}")
        host.die(with_power=False)
        host.listed = frozenset([host.name, *kept])
        self._world.loop.call_later(self._rng.uniform(0.5, 2.0), self.restore_config, host)

    def restore_config(self, host: MasterHost) -> None:
        """Restore the correct cluster.ini, restarting the master if it had another."""
        if host.listed:
            host.listed = frozenset()
            host.die(with_power=False)

    def is_refusal(self, host: MasterHost, error: DfsError) -> bool:
        """Return whether a master's failure is the expected response to an incomplete cluster.ini or a stale disk."""
        if isinstance(error, StorageCorrupt) and host.name in self.unnoticed:
            self.unnoticed.remove(host.name)
            return True
        return isinstance(error, ConfigError) and (bool(host.listed) or host.is_replaced)
