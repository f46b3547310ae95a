"""Which masters this one dials and accepts, as the configuration changes.

A master that was down may not know the current leader, so it accepts any master that presents a newer configuration,
and dials the members of that configuration. Such a *hint* is never used for a quorum.

A master answers vote requests and accepts entries from any connected master, because its own configuration may be
outdated. It counts only the replies of its voters. A learner with state of its own is rejected, so that two histories
never merge.
"""

from collections.abc import Callable

from dfs.raft.change_plan import foreign_state_text
from dfs.raft.configuration import Configuration
from dfs.raft.engine import Engine
from dfs.raft.membership import Membership
from dfs.raft.storage.identity import Identity, Known
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import Introduction, Refusal, Refused


class Peers:
    """Keeps the transport's peers and the recorded disk IDs in line with the configuration."""

    def __init__(self, engine: Engine, transport: RaftTransport, membership: Membership, identity: Identity) -> None:
        self._engine, self._transport, self._membership, self._identity = engine, transport, membership, identity
        self.introductions: dict[str, Introduction] = {}  # the first message of each connected master
        self.surveys: dict[int, dict[str, int]] = {}  # the leader's open status queries: each peer's `PeerStatus`
        self.foreign: set[str] = set()  # learners that were rejected because they have state of their own
        self.hint = Configuration(0, ())  # the newest configuration that a peer has presented
        self.on_removed: Callable[[Configuration], None] = lambda _configuration: None

    def take_hint(self, configuration: Configuration | None) -> None:
        if configuration is not None and configuration.version > self.hint.version:
            self.hint = configuration
            self._membership.is_cluster_known, self._identity.version = True, configuration.version
            self._update_addresses()

    def start_over(self) -> None:
        """On an empty master, forget the cluster that it was joining, and take a new disk ID. Raise `OSError`."""
        self.hint, self._identity.version = Configuration(0, ()), 0
        self._membership.start_over()
        self._identity.others.clear()
        self._identity.reset_disk_id()
        self._membership.disk = self._identity.disk
        self._transport.drop_all()
        self._update_addresses()

    def forget_disk(self, peer: str) -> None:
        """Accept whichever disk a peer presents next."""
        if peer in self._identity.others:
            self._identity.others[peer] = Known()

    def update(self) -> None:
        """Apply the current configuration, and disconnect removed masters and replaced disks. Raise `OSError`."""
        latest, committed = self._engine.configurations.latest, self._engine.committed_configuration
        self._update_addresses()
        # A voter's disk was recorded by a committed entry, even if this master does not know that it is committed.
        settled = [*committed.members, *(member for member in latest.members if member.is_voter)]
        replaced = self._identity.adopt_disks(settled)
        for peer, introduction in list(self.introductions.items()):
            if self._is_stranger(peer, introduction):
                self._transport.send_now(peer, self.refused(*self._stranger_refusal(peer)))
                self._transport.drop(peer, is_graceful=True)
            elif peer in replaced and introduction.disk != self._identity.others[peer].disk:
                self._transport.drop(peer)

    def _update_addresses(self) -> None:
        latest, committed = self._engine.configurations.latest, self._engine.committed_configuration
        is_member, listed = self._membership.is_member, self._transport.listed
        known = [committed, latest, *([self.hint] if self.hint.version > committed.version else [])]
        if not is_member:
            known += self._membership.configurations
        addresses = {} if is_member and committed.version else dict(listed)
        for configuration in sorted(known, key=lambda one: one.version):
            if configuration.version:
                addresses.update((member.name, member.raft_address) for member in configuration.members)
        self._transport.set_peers(addresses, dials_all=any(one.version for one in known))

    def _is_stranger(self, peer: str, introduction: Introduction) -> bool:
        is_newer = introduction.version > self._engine.committed_configuration.version
        return peer not in self._transport.peers and not is_newer

    def _stranger_refusal(self, peer: str) -> tuple[Refusal, str]:
        reason = Refusal.REMOVED if self._engine.committed_configuration.version else Refusal.OTHER
        return reason, (
            f"{peer} is not a master of this cluster; to add it, move any contents of its data_dir aside (do not "
            f"delete them), start it, and run `dfs admin add-master {peer}`"
        )

    def refused(self, reason: Refusal, why: str) -> Refused:
        """Return the message that rejects a peer."""
        configuration = self._engine.committed_configuration if reason == Refusal.REMOVED else None
        return Refused(self._engine.journal.term, reason, why, configuration)

    def refusal(self, peer: str, introduction: Introduction) -> tuple[Refusal, str] | None:
        """Return the reason why the configuration excludes a peer, or None."""
        engine = self._engine
        if self._is_stranger(peer, introduction):
            return self._stranger_refusal(peer)
        self.foreign.discard(peer)
        member, version = engine.configurations.latest.get(peer), engine.committed_configuration.version
        if not introduction.is_member or member is None or not version:
            return None
        if not member.is_voter:
            is_newer = introduction.version > version and not engine.is_leader
            if member.disk != introduction.disk and not is_newer:
                self.foreign.add(peer)
                return Refusal.OTHER, foreign_state_text(peer)
        elif (
            introduction.configuration is None
            and engine.name not in introduction.masters
            and self._identity.is_replaced(peer, introduction)
        ):
            return Refusal.REMOVED, (
                f"master {peer} has started a separate cluster, because its cluster.ini lacks the other masters. Stop "
                "it, move its data_dir aside (do not delete it), and start it with a cluster.ini that lists all masters"
            )
        return None

    def record_removal(self, committed: Configuration) -> None:
        """Handle a peer's report that its committed configuration excludes this master.

        A peer that is behind says the same about a new master. A voting master's log, however, includes the entry that
        admitted it, so only a configuration that is at least as new as its own can have removed it.
        """
        if self._membership.is_member and self._engine.configurations.latest.version <= committed.version:
            self.on_removed(committed)
