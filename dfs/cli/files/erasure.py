"""The `erasure` command."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.quantities import Duration
from dfs.client.api.servers import room
from dfs.documents import coded_share, erasure_policy_json
from dfs.errors import InvalidArgument
from dfs.health.survival import reported_layout
from dfs.net.messages import ErasurePolicy, GetClusterStatusReply
from dfs.rules.erasure import AFTER_DEFAULT_S, Code, coded_capacity
from dfs.rules.formatting import shell_quote, size_text
from dfs.rules.protection import Layout, promised_losses

USED_SHARE_MIN: Final = 0.9  # of the disks; if coded data cannot use that much, `set` says why
HEADER: Final = ("CODE", "AFTER", "CODED%", "CODED", "PENDING", "RECENT", "SMALL", "EXCLUDED", "DIRECTORY")


@click.group("erasure", cls=SubcommandGroup, default="ls")
def erasure_command() -> None:
    """Store the files under a directory with parity instead of replicas.

    Files are written with replicas and converted in the background. A policy follows its directory through renames, and
    the nearest policy above a file applies to it. Needs the cluster secret.
    """


def _parse_code(_context: click.Context, _argument: click.Parameter, text: str) -> Code:
    try:
        return Code.parse(text)
    except InvalidArgument as error:
        raise click.BadParameter(error.message) from None


@erasure_command.command("set", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("code", callback=_parse_code)
@click.option(
    "--after",
    "after_s",
    type=Duration(),
    default=AFTER_DEFAULT_S,
    help="Convert data this long after it was written, such as 0s or 7d (default: 1d).",
)
@json_option
@pass_cli
def erasure_set(cli: Cli, directory: str, code: Code, after_s: float, as_json: bool) -> None:
    """Set or replace the erasure policy of DIRECTORY, for its existing and future files.

    CODE is K+M, from 2+1 to 8+3: K data chunks share M parity chunks. It needs K+M chunk servers, and survives the loss
    of any M. Files with more than M+1 replicas stay replicated.

    Run `dfs admin export` again after the conversion, because earlier exports lack the new erasure groups.
    """
    path = cli.resolve(directory)
    cli.client.erasure.set(path, str(code), after_s=after_s)
    policy, status = _applying_policy(cli, path), cli.client.cluster_status()
    if policy is None or policy.path != path:  # the path has a symbolic link, or was renamed meanwhile
        policy = ErasurePolicy(path, str(code), after_s)
    if as_json:
        output.print_json(
            {**erasure_policy_json(policy), "capacity": _capacity(code, status, reported_layout(status))[0]}
        )
    else:
        output.messages(_effect_lines(policy, code, status))
    if not code.covers(status.replication):
        command = f"dfs setrep -R {code.parity_count + 1} {shell_quote(path)}"
        cli.warn_once(
            f"files with the default replication of {status.replication} stay replicated, because {code} survives fewer"
            f" losses; choose a code with more parity, or lower their replication with `{command}`",
        )
    if policy.problem:
        cli.warn_once(f"nothing is converted for now: {policy.problem}")


def _effect_lines(policy: ErasurePolicy, code: Code, status: GetClusterStatusReply) -> Iterator[str]:
    delay = f"{_delay_text(policy.after_s)} after it was written" if policy.after_s else "without a delay"
    yield f"{output.display(policy.path)}: data is converted to {code} in the background, {delay}"
    layout = reported_layout(status)  # the masters refuse a code that would not keep this promise
    promise = promised_losses(1, code.parity_count, layout.domain_count)
    yield (
        f"{code} stores {code.width / code.data_count:.3g} bytes per byte (replication: {status.replication}), and"
        f" {promise.text(layout.topology)}"
    )
    capacity, total = _capacity(code, status, layout)
    is_limited = capacity * code.width < USED_SHARE_MIN * total * code.data_count
    limit = f", which uses only {size_text(capacity * code.width // code.data_count)} of {size_text(total)}"
    limit += f"; the smallest servers or {layout.topology.domain_kind}s are the limit"
    yield f"the disks can hold about {size_text(capacity)} of data as {code}{limit if is_limited else ''}"


def _capacity(code: Code, status: GetClusterStatusReply, layout: Layout) -> tuple[int, int]:
    """Return how much data can be coded, and the space that the servers have for chunks."""
    servers = [it for it in status.servers if it.state != "dead" and it.mode not in ("draining", "drained")]
    free = sum([server.free for server in servers])
    share = room(servers)[1] / free if free else 1.0  # servers on one machine may share a disk
    domains = defaultdict[str, list[int]](list)
    for server in servers:
        size = int(share * server.free) + server.stored_size + server.surplus_size
        domains[layout[server.info.server_id].domain].append(size)
    return coded_capacity(code, domains.values()), sum(map(sum, domains.values()))


@erasure_command.command("ls", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@human_option
@json_option
@pass_cli
def erasure_ls(cli: Cli, directory: str | None, human: bool, as_json: bool) -> None:
    """List the erasure policies that apply to DIRECTORY (default: /) and its subdirectories, and their progress.

    PENDING data is waiting for conversion, possibly from another code. RECENT data is newer than --after. SMALL data
    does not fill a group yet. EXCLUDED data stays replicated, usually because it has too many replicas. The sizes omit
    replicas and parity, and come from the leader's last scan.
    """
    path = cli.resolve(directory) if directory is not None else cli.top
    policies = cli.client.erasure.list(path)
    if as_json:
        output.print_json_array(map(erasure_policy_json, policies))
    elif policies:
        output.lines(_policy_lines(policies, human=human))
    else:
        scope = "" if path == "/" else f" for {output.display(path)} or its subdirectories"
        output.message(f"there are no erasure policies{scope}")


def _policy_lines(policies: Sequence[ErasurePolicy], *, human: bool) -> Iterator[str]:
    yield from output.table([HEADER, *(_row(policy, human=human) for policy in policies)], right=range(1, 8))
    for policy in policies:
        path = output.display(policy.path)
        if policy.is_missing:
            yield output.wrap(f"{path}: no such directory; the policy applies once it is created")
        if policy.problem:
            yield output.wrap(f"{path}: conversion is blocked: {output.escape_controls(policy.problem)}")


def _row(policy: ErasurePolicy, *, human: bool) -> tuple[str, ...]:
    sizes, share = ["-"] * 5, coded_share(policy)
    if (usage := policy.usage) is not None:
        parts = usage.coded_size, usage.pending_size, usage.young_size, usage.small_size, usage.excluded_size
        sizes = [output.size_column(size, human=human) for size in parts]
    percent = "-" if share is None else f"{int(100 * share)}%"  # rounded down, so that 100% means everything
    return policy.code, _delay_text(policy.after_s), percent, *sizes, output.display(policy.path)


@erasure_command.command("unset", cls=Command)
@click.argument("directory", type=REMOTE)
@json_option
@pass_cli
def erasure_unset(cli: Cli, directory: str, as_json: bool) -> None:
    """Remove the erasure policy of DIRECTORY, and estimate the space that replication needs.

    Its files return to replication in the background, unless they inherit another policy. They keep their parity until
    they have all their replicas.
    """
    path = cli.resolve(directory)
    removed = _applying_policy(cli, path)
    cli.client.erasure.unset(path)
    inherited, status = _applying_policy(cli, path), cli.client.cluster_status()
    needed = None if inherited else _replication_growth(removed)
    _, free = room([server for server in status.servers if server.state != "dead"])
    done = f"removed the erasure policy of {output.display(path)}"
    if as_json:
        inherits = None if inherited is None else inherited.path
        output.print_json({"path": path, "inherits": inherits, "needed_size": needed, "free": free})
    elif inherited is not None:
        output.message(f"{done}; it now inherits {inherited.code} from {output.display(inherited.path)}")
    else:
        output.message(f"{done}; coded files return to replication in the background")
        if needed:
            output.message(f"replication needs up to {size_text(needed)} more; the cluster has {size_text(free)} free")
    if removed is not None and needed and needed > free:
        command = f"dfs erasure set {shell_quote(path)} {removed.code} --after {_delay_text(removed.after_s)}"
        cli.warn_once(f"the replicas may fill the cluster; add space, or restore the policy with `{command}`")


def _replication_growth(policy: ErasurePolicy | None) -> int | None:
    """Return how many more bytes the coded data of a policy can take as replicas; None before the first scan."""
    if policy is None or policy.usage is None:
        return None
    code, size = Code.parse(policy.code), policy.usage.coded_size
    replication = code.parity_count + 1  # files with more replicas were not coded
    return max(0, size * replication - size * code.width // code.data_count)


def _applying_policy(cli: Cli, path: str) -> ErasurePolicy | None:
    """Return the path's own policy, or else the one that it inherits."""
    above = [policy for policy in cli.client.erasure.list(path) if len(policy.path) <= len(path)]
    return above[-1] if above else None


def _delay_text(seconds: float) -> str:
    """Format a delay as --after accepts it."""
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds and not seconds % unit_s:
            return f"{seconds / unit_s:.0f}{unit}"
    return f"{seconds:.12g}s"
