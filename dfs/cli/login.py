"""The `login` and `logout` commands, which select the access key that later commands use."""

import contextlib
import sys
from dataclasses import replace
from pathlib import Path

import click

from dfs import paths
from dfs.cli import exit_codes, output
from dfs.cli.context import Cli
from dfs.cli.grants import grants_text
from dfs.cli.group import command, pass_cli
from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.cluster_search import KEY_FILE_VARIABLE, TIMEOUT_S
from dfs.errors import ConfigError
from dfs.net.key_file import FILE_SIZE_MAX, KeyFile


@command("login")
@click.argument("file", type=click.Path(allow_dash=True))
@pass_cli
def login_command(cli: Cli, file: str) -> None:
    """Use the access key in FILE (`-`: standard input) for all later commands, programs and mounts.

    Checks the key with the cluster, saves a private copy of it beside your settings, and changes the remote current
    directory to the key's directory. FILE is not needed afterwards. An administrator creates it with `dfs key create`.
    """
    if file == "-":
        found = KeyFile.parse(sys.stdin.buffer.read(FILE_SIZE_MAX + 1), "<stdin>")
    else:
        found = KeyFile.load(Path(file), check_mode=False)  # a downloaded file is rarely private
    key, settings = found.key, cli.settings
    access = ClusterAccess(key.cluster, found.masters, key=key, proxy=settings.proxy or "")
    with DfsClient(access, timeout_s=cli.timeout_s or settings.timeout_s or TIMEOUT_S) as client:
        record = client.keys.own()

    # A name per key: a mount that restarts its daemon must find the same key, or a newer generation of it.
    copy = _saved_keys(cli) / f"{key.cluster}-{key.id.hex()}.key"
    try:
        for directory in (copy.parent.parent, copy.parent):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create {copy.parent} for the key file: {error.strerror}") from None
    KeyFile(key, found.masters, record.root, record.name, record.expires_ms).write(copy, overwrite=True)
    _select(cli, copy, record.root)
    output.message(f"logged in to cluster {key.cluster!r} as {record.name}: {grants_text(record)}")
    if len(record.grants.roots()) > 1:
        output.message("`dfs ls /` leads to all of these directories, and `dfs mount --path / DIR` mounts them")
    _warn_if_overridden(cli, KEY_FILE_VARIABLE, "DFS_CONFIG")


@command("logout")
@pass_cli
def logout_command(cli: Cli) -> None:
    """Stop using the access key of `dfs login`, and delete its saved copy. Existing mounts keep the key."""
    if cli.settings.key_file is None:
        output.message("not logged in")
    else:
        _select(cli, None, paths.ROOT)
        output.message("logged out")
    _warn_if_overridden(cli, KEY_FILE_VARIABLE)


def follow_first_grant(cli: Cli, root: str) -> None:
    """Make the saved login start in `root`, which has replaced the removed grant that its key file names."""
    if (copy := cli.find_key_file()) is not None and copy.parent == _saved_keys(cli):
        saved = KeyFile.load(copy)
        replace(saved, root=root).write(copy, overwrite=True)
        if paths.is_below(cli.settings.cwd, saved.root):
            _select(cli, copy, root)


def _saved_keys(cli: Cli) -> Path:
    return cli.settings_path.absolute().with_name(f"{cli.settings_path.stem}.keys")


def _select(cli: Cli, key_file: Path | None, directory: str) -> None:
    """Save the key file and the current directory in the settings, then delete the copy made by the previous login."""
    with cli.changing_settings() as settings:
        previous = Path(settings.key_file or "")
        settings.key_file = None if key_file is None else str(key_file)
        settings.start_at(directory)
    if previous != key_file and previous.parent == _saved_keys(cli):  # never a file set with `dfs config key_file`
        with contextlib.suppress(FileNotFoundError):
            previous.unlink()


def _warn_if_overridden(cli: Cli, *variables: str) -> None:
    for name in variables:
        if cli.environ.get(name):
            exit_codes.report(cli.command, f"warning: {name} is set and takes precedence; unset it")
