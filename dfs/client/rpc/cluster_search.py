"""Cluster discovery, shared by the command line and `DfsClient.connect`.

The search order is: an explicit key file or cluster.ini, DFS_KEY_FILE, DFS_CONFIG, the key file of `dfs login`,
cluster.ini in the current directory, the user's settings (a cluster.ini, or master addresses with a secret file), and
the system-wide cluster.ini. A file in the current directory or in the settings yields to the system-wide one if both
describe the same cluster (dfs.client.rpc.leftovers).
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from dfs import config as configuration
from dfs.client.settings import Settings
from dfs.errors import ConfigError
from dfs.paths import configured_path
from dfs.system import presence
from dfs.system.host import IS_LINUX
lazy from dfs.client.rpc import leftovers
lazy from dfs.client.rpc.connections import ClusterAccess

TIMEOUT_S: Final = 30.0  # default call timeout when there is no cluster.ini
KEY_FILE_VARIABLE: Final = "DFS_KEY_FILE"
NO_CLUSTER: Final = (
    "no cluster is known; start one on this machine with `dfs up`, or name one with --config FILE, DFS_CONFIG,"
    " a cluster.ini in this directory, or `dfs config config FILE`; with a key file, run `dfs login FILE`"
)


def find_key_file(named: str | None, config: str | None, environ: Mapping[str, str], settings: Settings) -> Path | None:
    """Return the key file to use, or None to use the cluster secret. `named` and `config` are explicit choices."""
    if named is not None and config:
        raise ConfigError("both a key file and a cluster.ini were given; give only one")
    if named == "":  # probably an unset shell variable; falling back could select the cluster secret
        raise ConfigError("the path of the key file is empty")
    if config:
        return None
    if explicit := named or environ.get(KEY_FILE_VARIABLE):
        return Path(explicit).expanduser()
    return configured_path(settings.key_file) if settings.key_file and not environ.get("DFS_CONFIG") else None


def find_config(
    named: str | None, environ: Mapping[str, str], settings: Settings, notify: Callable[[str], None] | None = None
) -> Path | None:
    """Return the cluster.ini to use; None if there is none or the settings list the masters directly.

    `notify` gets the notice about a leftover copy that differs from the installed file. By default it is logged.
    """
    try:
        here = Path.cwd()
    except FileNotFoundError:
        raise ConfigError("the current directory no longer exists; change to another one") from None
    found = configuration.find_config(named, environ, here)
    if found is None and settings.config:
        found = configured_path(settings.config)
    if found is None:
        return None if settings.masters else system_config()
    if named or environ.get("DFS_CONFIG") or system_config() is None:
        return found
    return leftovers.prefer_installed(found, notify or leftovers.log_notice)


def system_config() -> Path | None:
    """Return the system-wide cluster.ini if it exists and is readable."""
    path = configuration.SYSTEM_CONFIG
    return path if os.access(path, os.R_OK) else None


def system_cluster_hint(named: str | None, environ: Mapping[str, str], settings: Settings) -> str:
    """Return a hint for connection errors if the user's settings override the system-wide cluster, else ""."""
    own = system_config()
    if own is None or configuration.find_config(named, environ, Path.cwd()) or find_config(None, {}, settings) == own:
        return ""
    key = "config" if settings.config else "masters"
    meant = settings.config or "these masters"
    return f"your settings select {meant}; to use the system-wide cluster ({own}), run: dfs config --unset {key}"


def no_cluster() -> ConfigError:
    """Return the error for a missing cluster configuration, with instructions."""
    if not IS_LINUX:
        return ConfigError("no cluster is known; run `dfs login FILE` with a key file, or see `dfs help connect`")
    directory = configuration.SYSTEM_CONFIG.parent
    is_closed = presence.is_dir(directory) and not os.access(directory, os.X_OK)
    more = f"; this machine has a cluster in {directory}, which only its owner and group may read" if is_closed else ""
    return ConfigError(f"{NO_CLUSTER}{more}")


def find_access(
    named_config: str | None,
    named_key_file: str | None,
    environ: Mapping[str, str],
    settings: Settings,
    settings_path: Path,
    notify: Callable[[str], None] | None = None,
) -> tuple[ClusterAccess, float]:
    """Return the access parameters and default timeout of the first cluster in the search order."""
    proxy = settings.proxy or ""
    if (key_file := find_key_file(named_key_file, named_config, environ, settings)) is not None:
        return replace(ClusterAccess.from_key_file(key_file), proxy=proxy), TIMEOUT_S
    if (config := find_config(named_config, environ, settings, notify)) is not None:
        found = configuration.load_config(config)
        return replace(ClusterAccess.from_config(found), proxy=proxy), found.client_timeout_s
    if settings.masters and settings.cluster and settings.secret_file:
        secret_file = configured_path(settings.secret_file)
        return ClusterAccess(settings.cluster, settings.masters, secret_file, proxy=proxy), TIMEOUT_S
    if settings.masters or settings.cluster or settings.secret_file:
        raise ConfigError(
            f"the settings `masters`, `cluster` and `secret_file` must be set together, but some are missing in"
            f" {settings_path}; set them with `dfs config KEY VALUE`, or use --config FILE"
        )
    raise no_cluster()
