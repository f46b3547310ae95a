"""Recognize the copies of cluster.ini and of the secret that remain after `dfs install` has installed them.

The daemons read the installed files, and administrators edit and rotate those. A command that used a leftover copy
would act on outdated settings, or change a file that nothing reads.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from dfs import config as configuration
from dfs.config import ClusterConfig, decode_text, load_config, parse_config
from dfs.errors import ConfigError
from dfs.net.security.secret_file import Secret, parse_secrets
from dfs.rules.formatting import shell_quote
from dfs.runtime.log import get_logger
from dfs.system import presence

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Leftover:
    """A cluster.ini outside /etc/dfs that describes the installed cluster."""

    copy: ClusterConfig
    installed: ClusterConfig
    has_same_text: bool
    has_same_secret: bool

    @property
    def notice(self) -> str:
        """What to tell the user when the installed files are used, or "" if the copies are equal to them."""
        if self.has_same_text and self.has_same_secret:
            return ""
        copy = self.copy.source
        what = f"whose secret file {self.copy.secret_file} differs" if self.has_same_text else "which differs"
        return (
            f"using {self.installed.source} instead of {copy}, a copy for the same cluster {what}; remove the copy, or"
            f" select it with --config {shell_quote(str(copy))}"
        )


def find_leftover(path: Path) -> Leftover | None:
    """Compare `path` with the installed cluster.ini; return None unless that is usable and describes the same cluster.

    The clusters are the same if they have the same name, and a node address in common. Raise `ConfigError` if the
    installed file is invalid, or if they have only a secret in common, as a clone of the cluster would.
    """
    system = configuration.SYSTEM_CONFIG
    try:
        if not os.access(system, os.R_OK) or path.samefile(system):
            return None
        copy, text = load_config(path), path.read_bytes()
        if _data_dirs(copy) != _data_dirs(parse_config(decode_text(text), system)):
            return None  # its data directories are relative, as for `dfs up`, so it cannot have been installed
        has_same_text = text == system.read_bytes()
    except OSError, ConfigError:  # the caller reports this when it loads the file
        return None
    installed = load_config(system)
    ours, theirs = _secrets(copy), _secrets(installed)
    if not theirs or copy.name != installed.name:
        return None
    if {it.address for it in copy.nodes.values()} & {it.address for it in installed.nodes.values()}:
        return Leftover(copy, installed, has_same_text, has_same_secret=ours in ((), theirs))
    if {it.value for it in ours} & {it.value for it in theirs}:
        raise ConfigError(
            f"it has the same cluster name and secret, but no address in common with {system}; remove it if it is"
            " outdated, or select it with --config"
        )
    return None


def log_notice(text: str) -> None:
    log.warning("leftover_config", notice=text)


def prefer_installed(path: Path, notify: Callable[[str], None]) -> Path:
    """Return the installed cluster.ini if `path` is a leftover copy of it, and otherwise `path`."""
    try:
        leftover = find_leftover(path)
    except ConfigError as error:
        notify(f"using {path}, which may be a leftover copy of the installed file: {error.message}")
        return path
    if leftover is None:
        return path
    if leftover.notice:
        notify(leftover.notice)
    return configuration.SYSTEM_CONFIG


def _data_dirs(config: ClusterConfig) -> list[object]:
    return [*(master.data_dir for master in config.masters), *(server.data_dirs for server in config.chunk_servers)]


def _secrets(config: ClusterConfig) -> tuple[Secret, ...]:
    """Return the secrets of a cluster.ini, or none if they cannot be read."""
    path = config.secret_file
    try:
        return parse_secrets(path.read_bytes(), path) if presence.is_file(path) else ()
    except OSError, ConfigError:
        return ()
