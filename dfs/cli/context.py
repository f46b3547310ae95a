"""What one run of the command line knows: its options, the user's settings, and the one way to the cluster."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dfs import paths
from dfs.cli.exit_codes import Failures
from dfs.errors import ConfigError, DfsError
from dfs.formatting import shell_quote

if TYPE_CHECKING:
    from dfs.client import ClusterAccess, DfsClient
    from dfs.client.settings import Settings
    from dfs.config import ClusterConfig

_ADDRESS: Final = re.compile("dfs:(?=/)(//)?|(hdfs|viewfs|webhdfs)://[^/]*")


def without_address(typed: str) -> str:
    """Return the path in `dfs:/path`, `dfs:///path`, `hdfs://host/path`, and what is no address as it is."""
    match = _ADDRESS.match(typed)
    return f"/{typed[match.end() :].lstrip('/')}" if match else typed


def default_config() -> Path:
    """Return the cluster.ini that `dfs up` writes when there is no other; raise `ConfigError` without a home."""
    import platformdirs

    try:
        return Path(platformdirs.user_data_dir("dfs")) / "cluster.ini"
    except RuntimeError:  # no HOME, and a user that this machine does not know
        raise ConfigError(f"there is no home folder for a default cluster.ini; {how_to_begin()}") from None


def how_to_begin() -> str:
    """Return how to get a cluster where `dfs up` writes no cluster.ini by itself."""
    from dfs.config import DEFAULT_CONFIG

    command = f"cp {shell_quote(str(DEFAULT_CONFIG))} cluster.ini && dfs up"
    return f"for a cluster of your own, in a folder that you can write: {command}"


class Cli:
    """The state of one command line: filled by the global options, used by every verb."""

    def __init__(self, *, environ: Mapping[str, str] | None = None, client: DfsClient | None = None) -> None:
        self.environ: Mapping[str, str] = os.environ if environ is None else environ
        self.config: str | None = None
        self.timeout_s: float | None = None
        self.debug = False
        self.stale_s = 0.0  # how old what this verb reads may be
        self.verb = ""
        self._client = client
        self._is_own_client = client is None

    @cached_property
    def settings_path(self) -> Path:
        from dfs.client.settings import settings_path

        return settings_path(self.environ)

    @cached_property
    def settings(self) -> Settings:
        from dfs.client.settings import Settings

        return Settings.load(self.settings_path)

    def save_settings(self) -> None:
        self.settings.save(self.settings_path)

    def resolve(self, typed: str) -> str:
        """Return the stored path of what was typed, taken from the remote current directory."""
        typed = without_address(typed)
        return paths.normalise(typed, "/" if typed.startswith("/") else self.settings.cwd)

    def wants_json(self, flag: bool) -> bool:
        """Return whether to print JSON: asked for by `--json`, or the user's setting `output`."""
        return flag or self.settings.output == "json"

    def failures(self, say: Callable[[str], None] | None = None) -> Failures:
        return Failures(self.verb, debug=self.debug, say=say)

    def find_config(self) -> Path | None:
        """Return the cluster.ini to use; `None`: there is none, or the settings name the masters."""
        from dfs.client.rpc.cluster_search import find_config

        return find_config(self.config, self.environ, self.settings)

    def way_to_own_cluster(self) -> str:
        """Return a hint for who reaches nobody, empty where there is no other cluster to be meant."""
        from dfs.client.rpc.cluster_search import way_to_own_cluster

        return self.way_out_of_folder() or way_to_own_cluster(self.config, self.environ, self.settings)

    def way_out_of_folder(self) -> str:
        """Return a hint for who may not mean the cluster.ini of the current folder: a clone of dfs has one."""
        is_chosen = self.config or self.environ.get("DFS_CONFIG")
        try:
            own, here = Path(self.settings.config or "").expanduser(), self.find_config()
            if is_chosen or here is None or not own.is_file() or here.samefile(own):
                return ""
        except (DfsError, OSError):  # as of a folder that is closed to this user
            return ""
        return f"in this folder its own cluster.ini is meant; for your cluster ({own}) type this in another folder"

    def cluster_config(self) -> ClusterConfig:
        """Load the cluster.ini; raise `ConfigError` that says how to get one."""
        from dfs.client.rpc.cluster_search import no_cluster
        from dfs.config import load_config

        path = self.find_config()
        if path is None:
            raise no_cluster()
        return load_config(path)

    def access(self) -> tuple[ClusterAccess, float]:
        """Return the way to the cluster and its default timeout."""
        from dfs.client.rpc.cluster_search import find_access

        return find_access(self.find_config(), self.settings, self.settings_path)

    @property
    def client(self) -> DfsClient:
        """The one client of this run, connected when first needed."""
        if self._client is None:
            from dfs.client.filesystem import DfsClient

            access, timeout_s = self.access()
            settings = self.settings
            self._client = DfsClient(
                access,
                timeout_s=self.timeout_s or settings.timeout_s or timeout_s,
                replication=settings.replication,
                stale_s=self.stale_s,
                reads=settings.read_rules(),
            )
        return self._client

    def close(self) -> None:
        if self._client is not None and self._is_own_client:
            self._client.close()
            self._client = None
