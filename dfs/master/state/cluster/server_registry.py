"""The table of registered chunk servers."""

from __future__ import annotations

from dataclasses import replace

from dfs.errors import (
    InvalidArgument,
    LimitExceeded,
)
from dfs.ids import ID_SIZE, ServerId
from dfs.master.state.views import RegisteredServer

SERVERS_MAX = 10_000
LABEL_SIZE_MAX = 255  # bytes of UTF-8 in a name, an address or a rack


class ServerRegistry(dict[ServerId, RegisteredServer]):
    """The registered chunk servers, live or not, by ID and in registration order."""

    def put(self, server: RegisteredServer) -> None:
        """Add a server or update its name, address and rack; raise `InvalidArgument` or `LimitExceeded`."""
        if len(server.server_id) != ID_SIZE:
            raise InvalidArgument(f"server ID must be {ID_SIZE} bytes, got {len(server.server_id)}")
        for what, label in (("name", server.name), ("address", server.address), ("rack", server.rack)):
            _check_label(what, label)
        old = self.get(server.server_id)
        if old is None and len(self) >= SERVERS_MAX:
            raise LimitExceeded(f"the cluster has reached its limit of {SERVERS_MAX} chunk servers")
        if old is not None:  # draining and maintenance survive re-registration
            server = replace(server, is_leaving=old.is_leaving, maintenance_until_ms=old.maintenance_until_ms)
        self[server.server_id] = server


def _check_label(what: str, label: str) -> None:
    try:
        size = len(label.encode())
    except UnicodeEncodeError:
        raise InvalidArgument(f"the {what} of a server is not valid Unicode: {label[:60]!r}") from None
    if size > LABEL_SIZE_MAX or (not size and what != "rack"):
        raise InvalidArgument(f"the {what} of a server must be 1 to {LABEL_SIZE_MAX} bytes, got {size}")
