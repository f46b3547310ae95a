"""The state of one CLI invocation: global options, the user's settings and the client."""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final

lazy import platformdirs

from dfs import paths
from dfs.cli.exit_codes import Failures, report
from dfs.errors import AccessDenied, ConfigError, DfsError
from dfs.rules.formatting import shell_quote
from dfs.system import presence
lazy from dfs import config as configuration
lazy from dfs.cli.outages import surviving_outages
lazy from dfs.client import ClusterAccess, DfsClient
lazy from dfs.client.calls.grants import top_directory
lazy from dfs.client.core import Core, core_of
lazy from dfs.client.filesystem import client_of
lazy from dfs.client.namespace import NamespaceCalls
lazy from dfs.client.rpc.cluster_search import find_access, find_config, find_key_file, no_cluster, system_cluster_hint
lazy from dfs.client.rpc.connections import read_rules
lazy from dfs.client.settings import Settings, settings_path
lazy from dfs.net.key_file import KeyFile
lazy from dfs.net.messages import KeyRights

GATEWAYS: Final = ("s3", "serve", "web")  # these commands serve other programs, and log their failures
_ADDRESS: Final = re.compile("dfs:(?=/)(//)?|(hdfs|viewfs|webhdfs)://[^/]*")


def without_address(typed: str) -> str:
    """Strip the scheme and host from `dfs:/path`, `dfs:///path` or `hdfs://host/path`; leave other text unchanged."""
    match = _ADDRESS.match(typed)
    return f"/{typed[match.end() :].lstrip('/')}" if match else typed


def default_config() -> Path:
    """Return the path of the default cluster.ini of `dfs up`; raise `ConfigError` without a home directory."""
    try:
        return Path(platformdirs.user_data_dir("dfs", appauthor=False)) / "cluster.ini"
    except RuntimeError:  # HOME is unset and the user has no passwd entry
        raise ConfigError(f"there is no home directory for a default cluster.ini; {new_cluster_hint()}") from None


def new_cluster_hint() -> str:
    """Return a hint on creating a cluster when `dfs up` cannot write the default cluster.ini."""
    command = f"cp {shell_quote(str(configuration.DEFAULT_CONFIG))} cluster.ini && dfs up"
    return f"to create your own cluster, run this in a writable directory: {command}"


class Cli:
    """The context of one invocation: set by the global options and passed to every command."""

    def __init__(self, *, environ: Mapping[str, str] | None = None, client: DfsClient | None = None) -> None:
        self.environ: Mapping[str, str] = os.environ if environ is None else environ
        self.config: str | None = None
        self.key_file: str | None = None
        self.timeout_s: float | None = None
        self.debug = False
        self.stale_s = 0.0  # maximum age of the metadata that this command accepts
        self.bandwidth_max = 0  # bytes per second; 0 means no limit
        self.command = ""
        self.failures = Failures("")  # `Command.invoke` replaces it, and derives the exit code from it
        self._warnings: set[str] = set()
        self._client = client
        self._namespace: NamespaceCalls | None = client
        self._is_own_client = client is None
        self._cleanup = ExitStack()

    @cached_property
    def settings_path(self) -> Path:
        return settings_path(self.environ)

    @cached_property
    def settings(self) -> Settings:
        return Settings.load(self.settings_path)

    @contextmanager
    def changing_settings(self) -> Iterator[Settings]:
        """Yield the newest settings, and save them after the `with` block."""
        with Settings.changing(self.settings_path) as settings:
            yield settings
        self.settings = settings

    @cached_property
    def root(self) -> str:
        """The directory that the key file names, or `/` with the cluster secret. Its grant may have been removed."""
        return paths.ROOT if self.find_key_file() is None else self.access()[0].root

    @cached_property
    def cwd(self) -> str:
        """The remote current directory of this terminal session. It needs no request.

        A saved directory outside `root` counts only if it was chosen with this key. The removal of a grant does not
        change it, because relative paths must never silently refer to another directory.
        """
        session = self.settings.session()
        is_usable = paths.is_below(session["cwd"], self.root) or session.get("cwd_key") == self.key_id()
        return session["cwd"] if is_usable else self.root

    @cached_property
    def top(self) -> str:
        """The directory that contains all that the credential can see: the default of the commands that survey."""
        return paths.ROOT if self.find_key_file() is None else top_directory(self.namespace.grants())

    def trees(self, path: str) -> list[str]:
        """Return `path`, or if it only leads to grants of the access key, those that exist and have the list right.

        Each grant without that right is a failure, because the command's result lacks it.
        """
        grants = None if self.find_key_file() is None else self.namespace.grants()
        if grants is None or grants.rights_at(path) or not grants.is_ancestor(path):
            return [path]
        listed, found = grants.roots(KeyRights.LIST, below=path), []
        for root in sorted({*grants.roots(below=path)}.difference(listed)):
            reason = f"{paths.shown(root)} is omitted: the access key lacks the list right there"
            self.failures.add(AccessDenied(reason))
        for root in listed:
            with suppress(AccessDenied):  # the directory does not exist
                found.append(self.namespace.stat(root).path)
        return found or [path]

    def key_id(self) -> str:
        """Return the ID of the access key in use, or "" with the cluster secret."""
        return "" if (file := self.find_key_file()) is None else KeyFile.load(file).key.id.hex()

    def resolve(self, typed: str) -> str:
        """Return the absolute cluster path of an argument, resolved against the remote current directory."""
        if os.sep != "/" and os.sep in typed:
            self.warn_once("a backslash in a remote path is part of the name; separate directories with /")
        typed = paths.from_local(without_address(typed))
        return paths.normalise(typed, "/" if typed.startswith("/") else self.cwd)

    def wants_json(self, flag: bool) -> bool:
        """Return whether to print JSON, as requested by `--json` or the `output` setting."""
        return flag or self.settings.output == "json"

    def warn_once(self, text: str) -> None:
        if self.command and text not in self._warnings:  # shell completion has no command, and must print nothing
            self._warnings.add(text)
            report(self.command, f"warning: {text}")

    def find_key_file(self) -> Path | None:
        """Return the key file to use, or None if the cluster secret is used."""
        return find_key_file(self.key_file, self.config, self.environ, self.settings)

    def find_config(self) -> Path | None:
        """Return the client's cluster.ini, or None if there is none, or a key file or the settings list the masters."""
        return self.find_node_config() if self.find_key_file() is None else None

    def find_node_config(self) -> Path | None:
        """Return the cluster.ini for commands that manage nodes, which an access key cannot replace."""
        return find_config(self.config, self.environ, self.settings, self.warn_once)

    def system_cluster_hint(self) -> str:
        """Return a hint if ./cluster.ini or the user's settings hide another cluster or select a proxy, or else ""."""
        if proxy := self.settings.proxy:
            return f"connections go through {proxy}; check that proxy (ssh -D), or run `dfs config --unset proxy`"
        if (key_file := self.find_key_file()) is not None:
            return f"the masters' addresses are from the key file {key_file}"
        return self.local_config_hint() or system_cluster_hint(self.config, self.environ, self.settings)

    def local_config_hint(self) -> str:
        """Return a hint if ./cluster.ini overrides the user's default cluster, as it does in a clone of dfs."""
        is_chosen = self.config or self.environ.get("DFS_CONFIG")
        try:
            own, here = Path(self.settings.config or "").expanduser(), self.find_config()
            if (
                is_chosen
                or here is None
                or here == configuration.SYSTEM_CONFIG
                or not presence.is_file(own)
                or here.samefile(own)
            ):
                return ""
        except DfsError, OSError:  # for example, an unreadable directory
            return ""
        return f"using ./cluster.ini; to use your own cluster, add --config {shell_quote(str(own))}"

    def client_config(self) -> configuration.ClusterConfig | None:
        """Load the cluster.ini that `find_config` returns; return None if there is none."""
        path = self.find_config()
        return None if path is None else configuration.load_config(path)

    def cluster_config(self) -> configuration.ClusterConfig:
        """Load cluster.ini; if there is none, raise `ConfigError` with a hint on creating one."""
        path = self.find_node_config()
        if path is None and self.find_key_file() is not None:
            raise ConfigError(
                "this command needs cluster.ini and the cluster secret, but you have only an access key; run it on a"
                " node of the cluster, with --config FILE"
            )
        if path is None:
            raise no_cluster()
        return configuration.load_config(path)

    def access(self) -> tuple[ClusterAccess, float]:
        """Return the cluster's connection parameters and default timeout."""
        return find_access(self.config, self.key_file, self.environ, self.settings, self.settings_path, self.warn_once)

    @property
    def namespace(self) -> NamespaceCalls:
        """The methods of `client` that need only the masters. It saves a command the import of all others."""
        if self._namespace is None:
            access, timeout_s = self.access()
            settings = self.settings
            timeout_s = self.timeout_s or settings.timeout_s or timeout_s
            core = Core(
                access,
                timeout_s=timeout_s,
                replication=settings.replication,
                stale_s=self.stale_s,
                reads=read_rules(settings),
                bandwidth_max=self.bandwidth_max,
            )
            if self.command and self.command.split()[0] not in GATEWAYS:
                self._cleanup.enter_context(surviving_outages(core.masters.outage, self.command, timeout_s))
            self._namespace = NamespaceCalls(core)
        return self._namespace

    @property
    def client(self) -> DfsClient:
        """The client of this invocation, created on first use."""
        if self._client is None:
            self._namespace = self._client = client_of(core_of(self.namespace))
        return self._client

    def close(self) -> None:
        with self._cleanup:
            if self._namespace is not None and self._is_own_client:
                self._namespace.close()
                self._namespace = self._client = None
