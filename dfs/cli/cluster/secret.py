"""The `secret` command, which rotates the cluster secret by editing the local secret file."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from dfs.admin.health_collector import node_addresses
from dfs.admin.local.rotation import Rotation
from dfs.cli import exit_codes, output
from dfs.cli.context import Cli
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.config import ClusterConfig
from dfs.net.members import with_members
from dfs.net.messages import TransportStatus
from dfs.net.security.access_key import SECRET_NUMBER_MAX
from dfs.net.security.secret_file import Secret, SecretState, read_secrets, replace_secrets
from dfs.rules.formatting import names_text
from dfs.runtime.clock import SYSTEM_CLOCK

NODES_TIMEOUT_S: Final = 10.0  # for the replies of all nodes

_number_argument = click.argument("number", type=click.IntRange(0, SECRET_NUMBER_MAX))


@click.group("secret", cls=SubcommandGroup, default="status")
def secret_command() -> None:
    """Rotate the cluster secret without downtime.

    Run add, use and drop in that order, on one machine. Each edits the secret file on that machine; copy the file to
    all nodes and clients after each step. Running daemons, mounts and clients reload it.
    """


@secret_command.command("status", cls=Command)
@json_option
@pass_cli
def secret_status(cli: Cli, as_json: bool) -> None:
    """Show the secrets in the local file and on each node. Exits with 1 if a node differs or does not answer."""
    config, rotation = _survey(cli)
    nodes = []
    for name, status in rotation.nodes.items():
        numbers = [number for number, _ in status.secrets] if isinstance(status, TransportStatus) else []
        nodes.append((name, numbers, rotation.problem(name)))
    if as_json:
        listed = [
            {
                "name": name,
                "current": next(iter(numbers), None),
                "accepted": sorted(numbers),
                "problem": problem or None,
            }
            for name, numbers, problem in nodes
        ]
        output.print_json({**_file_json(config.secret_file, rotation.secrets), "nodes": listed})
    else:
        states = ", ".join(f"{secret.number} {secret.state.value}" for secret in rotation.secrets)
        output.message(f"{config.secret_file}: {states}")
        rows = [
            (name, str(numbers[0]) if numbers else "-", ",".join(map(str, sorted(numbers))) or "-", problem or "ok")
            for name, numbers, problem in nodes
        ]
        output.lines(output.table([("NODE", "CURRENT", "ACCEPTED", "STATE"), *rows], ends_in_prose=True))
    if any(problem for _, _, problem in nodes):
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED)


@secret_command.command("add", cls=Command)
@json_option
@pass_cli
def secret_add(cli: Cli, as_json: bool) -> None:
    """Add a new secret, which nodes accept but do not use yet.

    Releases without this command cannot read the secret file afterwards.
    """
    config, rotation = _survey(cli)
    found = rotation.add()
    number = found[-1].number
    _save(config, found, as_json, f"added secret {number}", f"`dfs secret use {number}`")


@secret_command.command("use", cls=Command)
@_number_argument
@click.option("--force", is_flag=True, help="Proceed although some nodes do not answer.")
@json_option
@pass_cli
def secret_use(cli: Cli, number: int, force: bool, as_json: bool) -> None:
    """Use secret NUMBER for new connections and tokens. Refused while a node lacks it."""
    config, rotation = _survey(cli)
    found = rotation.use(number, is_forced=force)
    older = next((secret.number for secret in found if secret.state is SecretState.ACCEPTED), None)
    then = "" if older is None else f"`dfs secret drop {older}` after {output.duration_text(config.token_lifetime_s)}"
    _save(config, found, as_json, f"secret {number} is current", then)


@secret_command.command("drop", cls=Command)
@_number_argument
@click.option("--force", is_flag=True, help="Proceed although some nodes do not answer or tokens are still valid.")
@click.option("--leaked", is_flag=True, help="Do not wait for tokens, and invalidate the secret's access keys too.")
@json_option
@pass_cli
def secret_drop(cli: Cli, number: int, force: bool, leaked: bool, as_json: bool) -> None:
    """Stop accepting secret NUMBER, and close the connections that were made with it.

    The command is refused while a node uses the secret, and for token_lifetime after the masters' secret files last
    changed. Access keys that are derived from the secret stay valid. Replace them with `dfs key rotate`, and then drop
    the secret again.
    """
    config, rotation = _survey(cli)
    now_ms = SYSTEM_CLOCK.wall_ms()
    keys = [
        key.name for key in cli.client.keys.list() if key.secret_number == number and key.status(now_ms) == "active"
    ]
    found = rotation.drop(number, keys, config.token_lifetime_s, is_forced=force, is_leaked=leaked)
    done, then = f"dropped secret {number}", ""
    if keys:
        done += f", {'which invalidates' if leaked else 'except for'} the access keys {names_text(keys)}"
        then = "`dfs key rotate NAME` for each key" + ("" if leaked else f", and `dfs secret drop {number}` again")
    _save(config, found, as_json, done, then)


def _survey(cli: Cli) -> tuple[ClusterConfig, Rotation]:
    config = cli.cluster_config()
    found, cluster = read_secrets(config.secret_file), cli.client.cluster_status()
    masters = with_members(config, cli.client.admin.members()).masters
    addresses = node_addresses(cli.client, config, cluster)
    nodes = cli.client.inspection.transport(addresses, cli.timeout_s or NODES_TIMEOUT_S)
    return config, Rotation(config.name, found, nodes, [master.name for master in masters])


def _file_json(path: Path, found: Sequence[Secret]) -> dict[str, object]:
    return {"file": str(path), "secrets": [{"number": secret.number, "state": secret.state.value} for secret in found]}


def _save(config: ClusterConfig, found: Sequence[Secret], as_json: bool, done: str, then: str) -> None:
    replace_secrets(config.secret_file, found)
    if as_json:
        output.print_json(_file_json(config.secret_file, found))
        return
    output.message(done)
    output.message(f"copy {config.secret_file} to all other nodes and clients, and check with `dfs secret status`")
    if then:
        output.message(f"then run {then}")
