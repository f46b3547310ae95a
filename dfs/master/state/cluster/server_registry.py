"""The table of registered chunk servers."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import msgspec

from dfs.config import DATA_DIRS_MAX
from dfs.errors import InvalidArgument, LimitExceeded
from dfs.master.state.table import UNCHANGED, Table, hex_field, require
from dfs.master.state.views import RegisteredServer
from dfs.rules.ids import ID_SIZE, ServerId
from dfs.rules.protection import Layout, layout_of

SERVERS_MAX = 10_000
LABEL_SIZE_MAX = 255  # bytes of UTF-8 in a name, an address or a rack


class ServerRegistry(dict[ServerId, RegisteredServer]):
    """The registered chunk servers, live or not, by ID and in registration order."""

    _layout: Layout | None = None

    def __setitem__(self, server_id: ServerId, server: RegisteredServer) -> None:
        super().__setitem__(server_id, server)
        self._layout = None

    def __delitem__(self, server_id: ServerId) -> None:
        super().__delitem__(server_id)
        self._layout = None

    @property
    def layout(self) -> Layout:
        """Which servers fail together. It is computed once after each change."""
        if self._layout is None:
            self._layout = layout_of(self.values())
        return self._layout

    def all(self) -> tuple[RegisteredServer, ...]:
        return tuple(self.values())

    def put(self, server: RegisteredServer) -> None:
        """Add a server or update its name, address and rack; raise `InvalidArgument` or `LimitExceeded`."""
        if len(server.server_id) != ID_SIZE:
            raise InvalidArgument(f"server ID must be {ID_SIZE} bytes, got {len(server.server_id)}")
        for what, label in (("name", server.name), ("address", server.address), ("rack", server.rack)):
            _check_label(what, label)
        old = self.get(server.server_id)
        if old is None and len(self) >= SERVERS_MAX:
            raise LimitExceeded(f"the cluster has reached its limit of {SERVERS_MAX} chunk servers")
        if old is not None:  # the mode and the hardware survive re-registration
            server = replace(old, name=server.name, address=server.address, rack=server.rack)
        self[server.server_id] = server

    def put_hardware(self, server: RegisteredServer, boot_id: str, devices: tuple[int, ...]) -> None:
        """Record what a registered server runs on; raise `InvalidArgument`."""
        _check_label("boot ID", boot_id)
        if len(devices) > DATA_DIRS_MAX:
            raise InvalidArgument(f"a server has at most {DATA_DIRS_MAX} disks, got {len(devices)}")
        self[server.server_id] = replace(server, boot_id=boot_id, devices=devices)

    def check_invariants(self) -> None:
        assert len(self) <= SERVERS_MAX, f"{len(self)} chunk servers exceed the limit"
        assert all(known == server.server_id for known, server in self.items()), "a server is stored under another ID"
        assert self._layout is None or self._layout == layout_of(self.values()), "the layout is outdated"


def _check_label(what: str, label: str) -> None:
    try:
        size = len(label.encode())
    except UnicodeEncodeError:
        raise InvalidArgument(f"the {what} of a server is not valid Unicode: {label[:60]!r}") from None
    if size > LABEL_SIZE_MAX or (not size and what != "rack"):
        raise InvalidArgument(f"the {what} of a server must be 1 to {LABEL_SIZE_MAX} bytes, got {size}")


# --- checkpoint rows


class ServerRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A registered chunk server."""

    server_id: ServerId
    name: str
    address: str
    rack: str


class Servers(msgspec.Struct, frozen=True, array_like=True, tag=1):
    rows: list[ServerRow]  # in registration order


class ModeRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The mode of a chunk server that is being drained or is in maintenance."""

    server_id: ServerId
    is_leaving: bool
    maintenance_until_ms: int


class ServerModes(msgspec.Struct, frozen=True, array_like=True, tag=8):
    rows: list[ModeRow]  # in registration order


def _mode_rows(servers: ServerRegistry) -> Iterator[tuple[int, ModeRow]]:
    for server in servers.values():
        if server.is_leaving or server.maintenance_until_ms:
            yield 32, ModeRow(server.server_id, server.is_leaving, server.maintenance_until_ms)


def _restore_mode(servers: ServerRegistry, row: ModeRow) -> None:
    require(row.server_id in servers, "server mode for an unregistered server")
    server = servers[row.server_id]
    servers[row.server_id] = replace(server, is_leaving=row.is_leaving, maintenance_until_ms=row.maintenance_until_ms)


class HardwareRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The kernel and the file systems that a chunk server last ran on."""

    server_id: ServerId
    boot_id: str
    devices: tuple[int, ...]


class ServerHardware(msgspec.Struct, frozen=True, array_like=True, tag=230):
    rows: list[HardwareRow]  # in registration order


def _hardware_rows(servers: ServerRegistry) -> Iterator[tuple[int, HardwareRow]]:
    return ((128, HardwareRow(it.server_id, it.boot_id, it.devices)) for it in servers.values() if it.boot_id)


def _restore_hardware(servers: ServerRegistry, row: HardwareRow) -> None:
    require(row.server_id in servers, "hardware of an unregistered server")
    servers.put_hardware(servers[row.server_id], row.boot_id, row.devices)


SERVERS: Final = Table[ServerRegistry, ServerRow](
    piece=Servers,
    export_name="server",
    export_fields={"server_id": hex_field("server")},
    rows=lambda servers: ((128, ServerRow(it.server_id, it.name, it.address, it.rack)) for it in servers.values()),
    restore=lambda servers, row: servers.put(RegisteredServer(row.server_id, row.name, row.address, row.rack)),
    check_invariants=ServerRegistry.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

SERVER_MODES: Final = Table[ServerRegistry, ModeRow](
    piece=ServerModes,
    export_name="mode",
    export_fields={"server_id": hex_field("server")},
    rows=_mode_rows,
    restore=_restore_mode,
    check_invariants=ServerRegistry.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

SERVER_HARDWARE: Final = Table[ServerRegistry, HardwareRow](
    piece=ServerHardware,
    export_name="hardware",
    export_fields={"server_id": hex_field("server")},
    rows=_hardware_rows,
    restore=_restore_hardware,
    check_invariants=ServerRegistry.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
