"""The node plugin's copy of the descriptors of all mounts, which keeps them alive while the mount service restarts.

If the service stays away, the keeper runs a standby until it is back. That also frees a killed daemon whose thread
waits in the kernel for a successor's reply, and which would otherwise keep the service's container from restarting.
"""

import subprocess
import threading
import time
from typing import Final

from dfs.csi import channel
from dfs.csi.channel import Message
from dfs.csi.state import NodeState
from dfs.errors import Conflict, DfsError
from dfs.mount.hosted import HostedMount
from dfs.mount.supervisor import python
from dfs.runtime.log import get_logger

STANDBY_AFTER_S: Final = 5.0  # without a mount service

log = get_logger(__name__)


class Keeper:
    """Thread-safe. One thread calls `run_once` and `stop`."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._lock = threading.Lock()  # no descriptor is closed while it is being sent
        self._mounts: dict[str, HostedMount] = {}
        self._service_id = (0, 0)  # of the socket of the service that has all descriptors
        self._seen_s = time.monotonic()  # when a service was last running
        self._standby: subprocess.Popen[bytes] | None = None
        self.has_service = False  # other than the standby
        self.problem = "the mount service has not answered yet"  # why a restart of the service would break mounts

    @property
    def mount_count(self) -> int:
        return len(self._mounts)

    def ask(self, request: Message, timeout_s: float = channel.TIMEOUT_S) -> bool:
        """Send a request to the mount service, and return whether the volume has a mount that is not released."""
        with channel.connect(self._state.socket, timeout_s) as connection:
            with self._lock:
                channel.send(connection, request, self._mounts.get(request.name))
            _, received = channel.receive(connection)
        with self._lock:
            self._drop_if_released(request.name)
            if received is not None and self._mounts.setdefault(request.name, received) is not received:
                received.close()
        return received is not None

    def mount_id(self, name: str) -> bytes:
        """Return the ID of a volume's mount; raise `Conflict` if that has just ended."""
        with self._lock:
            if name not in self._mounts:
                raise Conflict("the mount of the volume has ended")
            return self._mounts[name].saved.mount_id

    def run_once(self) -> None:
        """Close released mounts, start a standby if one is needed, and exchange all descriptors with a new service."""
        with self._lock:
            for name in tuple(self._mounts):
                self._drop_if_released(name)
        try:
            self._keep_a_service_running()
            found = self._state.socket.stat()
            if (service_id := (found.st_ino, found.st_mtime_ns)) != self._service_id:
                self._exchange_all()
                self._service_id, self.problem = service_id, ""
        except (DfsError, OSError) as error:
            self.problem = f"cannot exchange the mounts with the mount service: {error}"

    def stop(self) -> None:
        if self._standby is not None:
            self._standby.terminate()
            self._standby.wait()

    def _drop_if_released(self, name: str) -> None:
        if name in self._mounts and self._mounts[name].is_released:
            self._mounts.pop(name).close()

    def _exchange_all(self) -> None:
        """One volume that is being mounted must not delay the others. It makes this raise afterwards."""
        failures = []
        for name in {*self._state.names(), *tuple(self._mounts)} or {""}:  # without volumes, check that it answers
            try:
                self.ask(Message(name))
            except Conflict as error:
                failures.append(error)
        if failures:
            raise failures[0]

    def _keep_a_service_running(self) -> None:
        if self._standby is not None and self._standby.poll() is not None:
            self._standby = None
        self.has_service = self._standby is None and self._state.has_mount_service()  # a standby would see this test
        if self.has_service or self._standby is not None or not self._mounts:
            self._seen_s = time.monotonic()
        elif time.monotonic() - self._seen_s >= STANDBY_AFTER_S:
            log.warning("mount_service_absent", action="serving the mounts from this container until it is back")
            paths = f"--state={self._state.directory}", f"--key-file={self._state.driver_key_file}"
            self._standby = subprocess.Popen([*python("dfs.csi"), "mounts", "--standby", *paths])  # noqa: S603 - this program
