"""Passes the events of the replicated state and of the log to the components that observe them."""

from collections.abc import Sequence

from dfs.master.component import Component
from dfs.master.raft_state import MasterState
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.net.messages import Message


class Observers:
    """Calls the observers of each event in the order of their components."""

    def __init__(self, state: MasterState) -> None:
        self.install(())
        state.on_change, state.on_inode_change = self._on_applied, self._on_inode_change
        state.on_early_expiry = self._on_early_expiry

    def install(self, components: Sequence[Component]) -> None:
        self._applied = tuple(it.on_applied for it in components if it.on_applied)
        self._inode_change = tuple(it.on_inode_change for it in components if it.on_inode_change)
        self._early_expiry = tuple(it.on_early_expiry for it in components if it.on_early_expiry)
        self._leadership = tuple(it.on_leadership for it in components if it.on_leadership)

    def _on_applied(self, command: Message | None) -> None:
        for observer in self._applied:
            observer(command)

    def _on_inode_change(self, session: bytes, changes: list[tuple[int, str, int]]) -> None:
        for observer in self._inode_change:
            observer(session, changes)

    def _on_early_expiry(self, expired: EarlyExpiry) -> None:
        for observer in self._early_expiry:
            observer(expired)

    def on_leadership(self) -> None:
        for observer in self._leadership:
            observer()
