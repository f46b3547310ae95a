"""The rule that decides which tests of an earlier release use only public interfaces.

A test is in scope if its module matches `MODULES` but not `LEFT_OUT`, and if neither the test nor any fixture, helper
or constant that it depends on

- imports or patches a name of `dfs` that is not in `PUBLIC` or `HARNESS`,
- imports a package of `FOREIGN`, or
- uses an attribute that matches `INTERNAL_ATTRIBUTE`.

The lists hold patterns of `fnmatch`, in which `*` also matches a slash or a dot.
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from tests.compat.library import CLASSES, FUNCTIONS

MODULES = (
    "tests/integration/*",
    "tests/unit/cli/*",
    "tests/unit/test_cli_*",
    "tests/unit/test_config.py",
    "tests/unit/test_errors.py",
    "tests/unit/test_paths.py",
)
LEFT_OUT = (
    "*chaos*",
    "*benchmarks*",
    "*raft*",
    "*/test_hostile_peers.py",  # fuzzing
    "*/test_self_healing.py",  # a chaos test
    "*/test_memory_use.py",  # a benchmark
    "*/test_serve_machines.py",  # a deployment in network namespaces
    "*/test_packaged_help.py",  # builds a wheel from the release's own source
    "tests/integration/manual/*",  # compares the wording of all output with the release's pages
    "tests/unit/test_cli_document.py",  # compares the release's reference page with the commands
)

PUBLIC = (
    "dfs.__version__",
    "dfs.client.[A-Z]*",
    "dfs.errors",
    "dfs.errors.*",
    "dfs.fsspec",
    "dfs.net.messages",
    "dfs.net.messages.*",
    "dfs.paths",
    "dfs.paths.*",
    *(
        f"{module}.{name}"
        for table in (CLASSES, FUNCTIONS)
        for module, names in table.items()
        for name in names.split()
    ),
)
# Internal names with which tests start, drive or observe the product. They are not what these tests check.
HARNESS = (
    "dfs.admin.chaos.records.*",
    "dfs.rules.checksum.*",
    "dfs.cli.context.Cli",
    "dfs.cli.group.cli",
    "dfs.cli.mount.mount_helper",
    "dfs.cli.registry.*",
    "dfs.client.read.local_replicas",
    "dfs.runtime.clock.*",
    "dfs.config",
    "dfs.config.*",
    "dfs.rules.feature_level.*",
    "dfs.fsspec.clients.close_clients",
    "dfs.rules.ids.*",
    "dfs.admin.local.cluster.LocalCluster",
    "dfs.admin.local.ports.*",
    "dfs.mount.device",
    "dfs.mount.device.*",
    "dfs.mount.feed.TIMEOUT_S",
    "dfs.net.parts",
    "dfs.net.parts.*",
    "dfs.net.security.auth.make_secret",
    "dfs.s3.credentials.*_VARIABLE",
    "dfs.testing.cluster.*",
    "dfs.testing.memory_client.*",
    "dfs.testing.replicas.*",
    "dfs.rules.upload_names.*",
)
# The benchmarks, and the browser, whose tests depend on the layout of pages.
FOREIGN = ("bench", "selenium")
# Private attributes, and those that lead from an in-process cluster to the objects inside its daemons.
INTERNAL_ATTRIBUTE = re.compile(
    r"(?!self\.\w+$|super\(|os\.).*(\._[a-z]\w*|\.(intercept|service|store)|master.*\.state)"
)

# The current in-process cluster replaces that of a release, which assembles the daemons from their internal parts.
# So does the fork server, which every test uses from release 0.6.0 on.
REPLACED = (
    "tests/support/in_process/cluster.py",
    "tests/support/doubles/memory_log.py",
    "tests/support/doubles/memory_store.py",
    "tests/support/fork_server.py",
    "tests/support/forking.py",
)
# Replacements in the source of a release, for the parts of the harness that have moved or were renamed.
RENAMED = {
    "from dfs.level import": "from dfs.rules.feature_level import",
    "from dfs.local.loopback import": "from dfs.admin.local.ports import",
    "from dfs.net.auth import": "from dfs.net.security.auth import",
    "from dfs.testing.memory_cluster import": "from tests.support.in_process.cluster import",
    "from testing.in_process.cluster import": "from tests.support.in_process.cluster import",
    'LocalCluster, "last_words"': 'LocalCluster, "log_reasons"',
    '"DOOR_TIMEOUT_S"': '"SOCKET_TIMEOUT_S"',
    ".open_door()": ".open_local_socket()",
    "found.folder": "found.mount_point",
}
# The new parents of the harness's modules that were directly in `dfs`.
REGROUPED = {
    "dfs.admin": "chaos local",
    "dfs.rules": "checksum feature_level ids upload_names",
    "dfs.runtime": "clock",
}
# Expressions for harness names that no longer exist.
DEFINED = {
    "dfs.client.local_reads": "__import__('dfs.client.read.local_replicas', fromlist='_')",
    "dfs.client.local_replicas": "__import__('dfs.client.read.local_replicas', fromlist='_')",
    "dfs.config.EMBEDDED_DEFAULT": "__import__('release_plugin').TREE.joinpath('cluster.ini').read_text()",
}


def matches(text: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(text, pattern) for pattern in patterns)


def with_current_names(source: str) -> str:
    """Apply `RENAMED` and `REGROUPED` to the source of a release. No line number changes."""
    for old, new in RENAMED.items():
        source = source.replace(old, new)
    for parent, names in REGROUPED.items():
        source = re.sub(rf"(?<![\w.])dfs\.({'|'.join(names.split())})(?=\.\w| import )", rf"{parent}.\1", source)
    return source


def is_module_in_scope(path: str) -> bool:
    """Return whether a test module, given relative to the root of its release, may have tests in scope."""
    return matches(path, MODULES) and not matches(path, LEFT_OUT)


def is_internal(name: str) -> bool:
    """Return whether importing or patching a qualified name puts a test out of scope."""
    package = name.partition(".")[0]
    return package in FOREIGN or (package == "dfs" and name != "dfs" and not matches(name, (*PUBLIC, *HARNESS)))
