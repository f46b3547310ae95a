"""The `admin` subcommands for chunk servers: `decommission`, `maintenance`, `remove` and `balance`."""

import time
from collections.abc import Iterator
from typing import Final

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.progress import waiting_printer
from dfs.cli.quantities import Duration
from dfs.health.documents import balance_json, eta_json
from dfs.net.messages import BalanceServersReply
from dfs.rules.formatting import shell_quote

PERCENT: Final = click.FloatRange(0, 100, min_open=True)
THRESHOLD_HELP: Final = "Allowed difference in disk usage, in percentage points (default 10)."
POLL_INTERVAL_S: Final = 0.5
MAINTENANCE_S: Final = 1800.0
MOVES_SHOWN: Final = 20  # moves listed in text output; --json lists all


def _at_least(seconds: float) -> str:
    return f"at least {'unknown' if seconds < 0 else output.duration_text(seconds)}"


def _has_groups(cli: Cli) -> bool:
    return bool(cli.client.cluster_status().erasure.groups)


@click.command("decommission", cls=Command)
@click.argument("name")
@click.option("--plan", "is_plan", is_flag=True, help="Only show how much data would be copied.")
@click.option("--cancel", "is_cancel", is_flag=True, help="Cancel decommissioning and return the server to service.")
@click.option("--wait", "must_wait", is_flag=True, help="Wait until the server is safe to power off.")
@json_option
@pass_cli
def decommission(cli: Cli, name: str, is_plan: bool, is_cancel: bool, must_wait: bool, as_json: bool) -> None:
    """Drain chunk server NAME so that it can be powered off.

    Its chunks are replicated to other servers. While draining, it serves reads but receives no new replicas. The
    command is refused if the remaining servers are too few for the files' replication factors or erasure codes, or too
    full. Follow the progress with `dfs status`, and finish with `dfs admin remove NAME`.
    """
    if is_plan + is_cancel + must_wait > 1:
        raise click.UsageError("specify only one of --plan, --cancel and --wait")
    servers = cli.client.servers
    reply = servers.decommission(name, is_plan=is_plan, is_cancel=is_cancel)
    while must_wait and reply.mode != "drained":
        time.sleep(POLL_INTERVAL_S)
        reply = servers.decommission(name)
    if as_json:
        output.print_json({**asdict(reply), "eta_s": eta_json(reply.eta_s), "is_plan": is_plan})
        return
    work = (
        f"{output.count_text(reply.left_count, 'chunk')} ({output.size_text(reply.left_size)}) to copy to"
        f" {output.count_text(reply.servers_left, 'other server')}, {_at_least(reply.eta_s)} at repair_rate"
    )
    if is_cancel:
        output.message(f"{reply.name} stays in service")
    elif is_plan:
        output.message(f"{reply.name}: {work}; nothing was changed")
    elif reply.mode == "drained":
        output.message(f"{reply.name} is drained: safe to power off; then `dfs admin remove {shell_quote(reply.name)}`")
    else:
        output.message(f"{reply.name} is draining: {work}")
        output.message("see `dfs status`, or wait with --wait; undo with --cancel")


@click.command("maintenance", cls=Command)
@click.argument("switch", type=click.Choice(["on", "off"]))
@click.argument("name")
@click.option(
    "--for", "duration_s", type=Duration(), default=MAINTENANCE_S, metavar="TIME", help="Duration (default 30m)."
)
@json_option
@pass_cli
def maintenance(cli: Cli, switch: str, name: str, duration_s: float, as_json: bool) -> None:
    """Suspend re-replication for chunk server NAME during a planned restart.

    Maintenance mode expires automatically. Without it, a server's chunks are re-replicated once it has been
    unresponsive for `repair_after`.
    """
    reply = cli.client.servers.maintain(name, duration_s if switch == "on" else 0.0)
    if as_json:
        output.print_json(output.fields(reply, "name until_ms single_count"))
    elif not reply.until_ms:
        output.message(f"{reply.name} is not in maintenance; its chunks are re-replicated if it stops responding")
    else:
        output.message(f"{reply.name} is in maintenance until {output.local_time(reply.until_ms)}")
        if reply.single_count:
            chunks = output.count_text(reply.single_count, "chunk")
            coded = ", or a member that their erasure group cannot spare" if _has_groups(cli) else ""
            output.message(
                f"{chunks} will be unreadable while this server is down: it has the only live replica{coded}"
            )


@click.command("remove", cls=Command)
@click.argument("name")
@click.option("--force", "is_forced", is_flag=True, help="Remove the server even if some chunk is lost without it.")
@json_option
@pass_cli
def remove(cli: Cli, name: str, is_forced: bool, as_json: bool) -> None:
    """Unregister chunk server NAME after it was drained and stopped, or has failed permanently.

    The command is refused if the server is running, if no other registered server has a replica of one of its chunks,
    or if the running servers cannot decode one of its erasure groups. If a removed server returns, it registers again
    and its replicas are used.
    """
    reply = cli.client.servers.remove(name, is_forced=is_forced, progress=waiting_printer(as_json=as_json))
    if as_json:
        output.print_json(asdict(reply))
        return
    lost = output.count_text(reply.lost_count, "chunk has", "chunks have")
    coded = " and cannot be decoded" if reply.lost_count and _has_groups(cli) else ""
    end = f"; {lost} no replica now{coded}" if reply.lost_count else ""
    output.message(f"removed {reply.name} and {output.count_text(reply.replica_count, 'replica')}{end}")


@click.command("balance", cls=Command)
@click.option("--plan", "is_plan", is_flag=True, help="Only show the planned moves and their estimated duration.")
@click.option("--stop", "is_stop", is_flag=True, help="Stop manual and automatic balancing until it is started again.")
@click.option("--threshold", type=PERCENT, default=10.0, metavar="PERCENT", help=THRESHOLD_HELP)
@json_option
@pass_cli
def balance(cli: Cli, is_plan: bool, is_stop: bool, threshold: float, as_json: bool) -> None:
    """Even out disk usage by moving chunks from the fullest servers to the emptiest.

    Balancing runs in the background; follow it with `dfs status`. Each server receives at most `balance_rate`, and
    repair takes priority. With `balance = yes` in cluster.ini, balancing starts automatically when usage differs by
    more than 10 percentage points.
    """
    if is_plan and is_stop:
        raise click.UsageError("specify --plan or --stop, not both")
    action = "plan" if is_plan else "stop" if is_stop else "start"
    reply = cli.client.servers.balance(action, threshold / 100)
    if as_json:
        moves, eta_s = [asdict(move) for move in reply.moves], eta_json(reply.eta_s)
        output.print_json({"action": action, "balance": balance_json(reply.status), "moves": moves, "eta_s": eta_s})
    else:
        output.messages(_balance_lines(action, reply, threshold))


def _balance_lines(action: str, reply: BalanceServersReply, threshold: float) -> Iterator[str]:
    spread = f"{reply.status.spread * 100:.1f}"
    if action == "stop":
        yield f"balancing is stopped; disk usage differs by {spread} points"
        return
    if not reply.moves:
        yield f"nothing to move: disk usage differs by {spread} points, and the threshold is {threshold:g}"
        return
    total = output.size_text(sum(move.size for move in reply.moves))
    yield f"{total} to move, {_at_least(reply.eta_s)} at balance_rate; disk usage differs by {spread} points"
    shown = reply.moves[:MOVES_SHOWN]
    yield from output.table([(move.source, "->", move.target, output.size_text(move.size)) for move in shown], (3,))
    if len(reply.moves) > len(shown):
        yield f"and {len(reply.moves) - len(shown)} more"
    if action != "plan":
        yield "balancing continues in the background: see `dfs status`; stop it with --stop"


SERVER_COMMANDS: Final = (decommission, maintenance, remove, balance)
