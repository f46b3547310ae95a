"""The `admin report` command, modelled on `hdfs dfsadmin -report`."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

import click
from msgspec.structs import asdict

from dfs.cli.cluster.erasure_status import erasure_lines
from dfs.cli.cluster.status import healing_lines, mode_text
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.output import (
    count_text,
    display,
    duration_text,
    fields,
    line,
    local_time,
    message,
    print_json,
    size_text,
    utc_time,
)
from dfs.client.api.servers import room
from dfs.health.documents import erasure_json, healing_json, server_json
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import MasterStatus, ServerLoad, ServerStatus

_LABEL_WIDTH: Final = 26


@click.command("report", cls=Command)
@click.option("-live", "--live", "only_live", is_flag=True, help="List only live servers.")
@click.option("-dead", "--dead", "only_dead", is_flag=True, help="List only dead servers.")
@json_option
@pass_cli
def admin_report(cli: Cli, only_live: bool, only_dead: bool, as_json: bool) -> None:
    """Show cluster capacity and each chunk server's state, disks, load and scrub progress."""
    if only_live and only_dead:
        raise click.UsageError("specify --live or --dead, not both")
    status, report = cli.client.cluster_status(), cli.client.inspection.report()
    masters = cli.client.master_statuses()
    loads = {load.server_id: load for load in report.loads}
    servers = sorted(status.servers, key=lambda server: (server.info.name, server.info.server_id))
    shown = [server for server in servers if not (only_live if server.state == "dead" else only_dead)]
    if as_json:
        value = {
            "time": utc_time(report.now_ms),
            "leading_s": round(report.leading_s, 3),
            "rules": asdict(report.rules),
            **fields(status, "replication chunk_size"),
            "space": asdict(status.space),
            "erasure": erasure_json(status.erasure),
            "healing": healing_json(status.healing),
            "chunk_servers": [
                {**server_json(server), "work": _work_json(loads.get(server.info.server_id))} for server in shown
            ],
        }
        print_json(value)
        return
    _print_rows(_cluster_rows(status))
    names = (f"{one.name} {one.role}" if isinstance(one, MasterStatus) else f"{one[0]} unreachable" for one in masters)
    _print_rows([("Masters", ", ".join(names))])
    for text in (
        *erasure_lines(status.erasure, status.protection.topology),
        *healing_lines(status.healing, has_groups=bool(status.erasure.groups)),
    ):
        topic, _, rest = text.partition(": ")
        _print_rows([(topic.capitalize(), rest)])
    for server in shown:
        line()
        message(f"{display(server.info.name)} ({server.info.address}, rack {server.info.rack})")
        _print_rows(_server_rows(server, loads.get(server.info.server_id)), indent="  ")


def _print_rows(rows: Iterable[tuple[str, str]], indent: str = "") -> None:
    for label, value in rows:
        message(f"{f'{indent}{label}:':<{_LABEL_WIDTH}}{value}", _LABEL_WIDTH)


def _work_json(load: ServerLoad | None) -> dict[str, Any] | None:
    if load is None:
        return None
    return {**fields(load, "active_streams disk_wait_ms copying deleting"), "scrub": asdict(load.scrub)}


def _cluster_rows(status: GetClusterStatusReply) -> Iterator[tuple[str, str]]:
    space = status.space
    capacity, free = room(server for server in status.servers if server.state != "dead")
    states = Counter(server.state for server in status.servers)
    directories = count_text(space.directory_count, "directory", "directories")
    unfinished = count_text(space.unclaimed_count, "chunk")
    yield "Capacity", f"{size_text(capacity)} on live servers"
    yield "Free for chunks", _free_text(free, capacity)
    yield "Live", f"{size_text(space.live_size)} in {count_text(space.file_count, 'file')}, {directories}"
    yield "Trash", f"{size_text(space.trash_size)} in {count_text(space.trash_count, 'entry', 'entries')}"
    yield "Replicas", f"{size_text(space.chunk_stored_size)} of {count_text(space.chunk_count, 'chunk')}"
    yield "Garbage", f"{size_text(space.garbage_stored_size)} of {count_text(space.garbage_count, 'released chunk')}"
    yield "Unfinished puts", f"{size_text(space.unclaimed_stored_size)} of {unfinished}"
    yield "Under-replicated chunks", str(space.under_replicated_live)
    yield "Missing chunks", str(space.missing)
    counts = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
    yield "Chunk servers", counts or "none has registered"


def _free_text(free: int, capacity: int) -> str:
    return size_text(free) + (f" ({100 * free / capacity:.1f} %)" if capacity else "")


def _server_rows(server: ServerStatus, load: ServerLoad | None) -> Iterator[tuple[str, str]]:
    age_s = server.heartbeat_age_s
    heard = "no heartbeat since the last election" if age_s < 0 else f"heartbeat {duration_text(age_s)} ago"
    yield "State", f"{mode_text(server)}, {heard}"
    yield "Capacity", size_text(server.capacity)
    yield "Free for chunks", _free_text(server.free, server.capacity)
    yield "Chunks", str(server.chunk_count)
    for disk in server.disks:
        state = f"{display(disk.path)} {disk.state}{f': {disk.reason}' if disk.reason else ''}"
        room = f"{size_text(disk.free)} of {size_text(disk.capacity)} free"
        yield "Disk", f"{state}, {room}, {count_text(disk.chunk_count, 'chunk')}"
    if load is None:
        return
    yield "Streams", f"{load.active_streams} active"
    yield "Disk wait", f"{load.disk_wait_ms} ms for a small synced write"
    yield "Copies", f"{load.copying} waiting or under way here"
    yield "Deletions", f"{load.deleting} ordered"
    scrub = load.scrub
    verified = f"{count_text(scrub.verified_count, 'replica')} ({size_text(scrub.verified_size)})"
    last = f"last lap ended {local_time(scrub.last_lap_ms)}" if scrub.last_lap_ms else "no lap ended yet"
    since = f"{verified} verified since the start, {scrub.corrupt_count} corrupt"
    yield "Scrub", f"{100 * scrub.lap_progress:.0f} % of this lap, {last}; {since}"
