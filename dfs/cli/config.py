"""The `config` command: show and change the user's settings."""

from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any, Final

import click
lazy from click.shell_completion import CompletionItem

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.client.rpc.cluster_search import KEY_FILE_VARIABLE, system_config
from dfs.client.settings import Settings
from dfs.config.values import BOOLEANS, NAME
from dfs.errors import ConfigError
from dfs.paths import ROOT
from dfs.rules.addresses import split_address

DESCRIPTIONS: Final = {
    "cwd": "the remote directory at which each terminal and cron job starts",
    "config": "the cluster.ini to use if --config, DFS_CONFIG and ./cluster.ini are absent",
    "masters": "comma-separated host:port list; with cluster and secret_file, replaces config",
    "cluster": "the name of the cluster",
    "secret_file": "the file that contains the cluster's secret",
    "key_file": "the access key to use, as set by `dfs login`; takes precedence over config",
    "replication": "replication factor of new files; 0 for the cluster's default",
    "timeout_s": "request timeout in seconds",
    "local_reads": "yes or no: bypass the network for chunk servers on this machine",
    "hedged_reads": "yes or no: ask a second replica when the first is slow",
    "rack": "the rack of this machine; replicas in it are read first",
    "proxy": "socks5://HOST:PORT: reach the cluster through this proxy, such as `ssh -D`",
    "output": "text or json",
}
HELP: Final = """\
Show your settings, show one KEY, or set KEY to VALUE.

Settings are stored in metadata.json in your configuration directory, or in the file named by DFS_SETTINGS.

\b
""" + "\n".join(f"{key:<12} {text}" for key, text in DESCRIPTIONS.items())


class _Key(click.ParamType):  # type: ignore[type-arg]
    name = "key"

    def convert(self, value: Any, _param: click.Parameter | None, ctx: click.Context | None) -> str:
        if ctx is not None and ctx.params.get("unset"):
            raise click.UsageError("--unset KEY takes no other arguments")
        if value not in DESCRIPTIONS:
            raise click.UsageError(f"unknown setting {value!r}; valid settings: {', '.join(DESCRIPTIONS)}")
        return str(value)

    def shell_complete(self, _ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return [CompletionItem(key, help=text) for key, text in DESCRIPTIONS.items() if key.startswith(incomplete)]


@command("config", help=HELP)
@click.argument("key", required=False, type=_Key())
@click.argument("value", required=False)
@click.option("--unset", metavar="KEY", type=_Key(), help="Reset KEY to its default.")
@json_option
@pass_cli
def config_command(cli: Cli, key: str | None, value: str | None, unset: str | None, as_json: bool) -> None:
    if unset is not None:
        if key is not None:
            raise click.UsageError("--unset KEY takes no other arguments")
        _save(cli, unset, _default(unset))
    elif key is None or (value is None and as_json):
        _show(cli, list(DESCRIPTIONS) if key is None else [key], as_json)
    elif value is None:
        output.line(_text(getattr(cli.settings, key)))
    else:
        try:
            setattr(cli.settings, key, _parsed(key, value))
            cli.settings.check()
        except ConfigError as error:
            raise click.UsageError(f"{error}, not {value!r}") from None
        _save(cli, key, getattr(cli.settings, key))


def _save(cli: Cli, key: str, value: Any) -> None:
    with cli.changing_settings() as settings:
        if key == "cwd":
            settings.start_at(value, "" if value == ROOT else cli.key_id())
        else:
            setattr(settings, key, value)


def _parsed(key: str, value: str) -> Any:
    """Convert `value` to the setting's type; `Settings.check` validates it afterwards."""
    match key:
        case "masters":
            addresses = tuple(part.strip() for part in value.split(",") if part.strip())
            for address in addresses:
                split_address(address)  # raises if the address is invalid
            return addresses
        case "cluster" if not NAME.fullmatch(value):
            raise ConfigError("the setting 'cluster' must be the name of a cluster")
        case "config" | "secret_file" | "key_file":
            return str(Path(value).expanduser().absolute())
        case "local_reads" | "hedged_reads":
            return BOOLEANS.get(value.lower(), value)
        case "output":
            return value.lower()
        case "replication" | "timeout_s":
            try:
                return int(value) if key == "replication" else float(value)
            except ValueError:
                raise click.UsageError(f"{key} must be a number, not {value!r}") from None
    return value


def _default(key: str) -> Any:
    field = next(field for field in fields(Settings) if field.name == key)
    return field.default if field.default is not MISSING else None


def _show(cli: Cli, keys: list[str], as_json: bool) -> None:
    overrides, others = _overrides(cli), cli.settings.unknown.items()
    found: dict[str, tuple[Any, str]] = {}
    for key in keys:
        value = getattr(cli.settings, key)
        source = "default" if value == _default(key) else str(cli.settings_path)
        found[key] = overrides.get(key, (value, source))
    if as_json:
        output.print_json({key: {"value": value, "source": source} for key, (value, source) in found.items()})
    else:
        rows = [(key, _text(value), source) for key, (value, source) in found.items()]
        if len(keys) > 1:
            rows += [(output.display(key), _text(value), "unknown setting, ignored") for key, value in others]
        output.lines(output.keyed_table([("SETTING", "VALUE", "FROM"), *rows]))


def _overrides(cli: Cli) -> dict[str, tuple[Any, str]]:
    """Return the (value, source) of each setting overridden by an option, the environment or a cluster.ini file."""
    found: dict[str, tuple[Any, str]] = {}
    path = cli.find_config()
    if cli.config is not None:
        found["config"] = (cli.config, "--config")
    elif path is not None and str(path) != str(Path(cli.settings.config or "").expanduser()):
        where = "this machine" if path == system_config() else "this folder"
        found["config"] = (str(path), "DFS_CONFIG" if cli.environ.get("DFS_CONFIG") else where)
    if cli.key_file or cli.environ.get(KEY_FILE_VARIABLE):
        source = "--key-file" if cli.key_file else KEY_FILE_VARIABLE
        found["key_file"] = (cli.key_file or cli.environ[KEY_FILE_VARIABLE], source)
    if cli.timeout_s is not None:
        found["timeout_s"] = (cli.timeout_s, "--timeout")
    return found


def _text(value: Any) -> str:
    if value is None or value == ():
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return output.display(",".join(value) if isinstance(value, tuple) else str(value))
