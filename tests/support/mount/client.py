"""The client of a mount that a test drives in process."""

from functools import partial
from typing import Any

from dfs.client import ClusterAccess, DfsClient
from dfs.client.core import Core
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate, Send
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.client import MountClient


class Tap(Interceptor):
    """Passes requests on to its attributes `ask`, `change` and `send`. A test replaces one to observe or fail them."""

    ask: Ask
    change: Mutate
    send: Send

    def wrap_ask(self, ask: Ask) -> Ask:
        self.ask = ask
        return partial(self._pass_on, "ask")

    def wrap_change(self, change: Mutate) -> Mutate:
        self.change = change
        return partial(self._pass_on, "change")

    def wrap_send(self, send: Send) -> Send:
        self.send = send
        return partial(self._pass_on, "send")

    def _pass_on(self, stage: str, *arguments: Any, **options: Any) -> Any:
        return getattr(self, stage)(*arguments, **options)


class _Library(DfsClient):
    def __init__(self, core: Core) -> None:
        self._attach(core)


class TappedMountClient(MountClient):
    """A `MountClient` with a `tap` behind its own interceptors.

    It also has the methods of `DfsClient`, to prepare and inspect files. They use the mount's session, so the change
    feed does not report their changes to this mount.
    """

    def __init__(self, access: ClusterAccess, *, timeout_s: float, journal: CallJournal | None = None) -> None:
        self.tap = Tap()
        super().__init__(access, timeout_s=timeout_s, journal=journal, interceptors=[self.tap])
        self._library = _Library(self.core)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_library"), name)
