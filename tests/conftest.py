"""Settings for all tests, including a private home directory that protects the user's own configuration."""

from __future__ import annotations

import gc
import itertools
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support.credentials import use_keys
from tests.support.timeouts import patient_cluster_ini

# Hypothesis's time limits would cause failures on a busy machine.
settings.register_profile("any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("any machine")

# Without cached bytecode, each of the roughly 1,000 processes that the tests start would recompile dfs, which costs a
# second of CPU time per daemon.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The programs that `make programs` installs.
os.environ["PATH"] = f"{Path(sys.prefix, 'programs', 'bin')}{os.pathsep}{os.environ['PATH']}"

# Node ID prefixes of the tests that `make test-long` runs instead of `make test`.
LONG = (
    "tests/chaos/",
    "tests/compat/",
    "tests/contract/test_replicated_log.py",
    "tests/differential/",
    "tests/integration/chaos/test_chaos_tool.py",
    "tests/integration/chunk/test_chunk_disks.py",
    "tests/integration/chunk/test_chunk_servers_fail.py",
    "tests/integration/chunk/test_damage_heals.py",
    "tests/integration/cli/test_cli_environment.py",
    "tests/integration/cli/test_erasure_commands.py",
    "tests/integration/cli/test_follow.py",
    "tests/integration/cli/test_locales.py",
    "tests/integration/cli/test_posix_transfers.py",
    "tests/integration/client/test_client_finds_leader.py",
    "tests/integration/client/test_extent_ranges.py",
    "tests/integration/client/test_hard_links.py",
    "tests/integration/client/test_read_methods.py",
    "tests/integration/client/test_record_append.py",
    "tests/integration/client/test_stale_reads.py",
    "tests/integration/client/test_unresponsive_servers.py",
    "tests/integration/fsspec/test_data_programs.py",
    "tests/integration/health/test_diagnosis.py",
    "tests/integration/http/test_drain.py",
    "tests/integration/http/test_http_tracing.py",
    "tests/integration/local/test_local_cluster.py",
    "tests/integration/master/test_backup.py",
    "tests/integration/master/test_masters_fail.py",
    "tests/integration/master/test_masters_replaced.py",
    "tests/integration/master/test_members.py",
    "tests/integration/master/test_offline_export.py",
    "tests/integration/master/test_self_healing.py",
    "tests/integration/mount/",
    "tests/integration/net/test_late_network.py",
    "tests/integration/net/test_listen_addresses.py",
    "tests/integration/raft/",
    "tests/integration/serve/test_serve_machines.py",
    "bench/tests/test_benchmarks.py",
    "tests/integration/test_document_examples.py",
    "tests/integration/test_memory_use.py",
    "tests/integration/test_secrecy.py",
    "tests/integration/testing/test_settled.py",
    "tests/integration/web/",
    "tests/sim/",
    "tests/unit/chunk/storage/test_power_cuts.py::test_drain_",
    "tests/unit/cli/test_attributes.py::test_mode_expressions_match_chmod",
    "tests/unit/master/state/checkpoint/test_canonical.py::test_checksum_does_not_depend_on_loaded",
    "tests/unit/master/state/content/test_extent_pages.py::test_paged_lists_match_a_plain_model[0]",
    "tests/unit/master/state/handlers/test_objects.py::test_listing_equals_the_sorted_keys",
    "tests/unit/master/state/test_model.py",
    "tests/unit/master/state/tree/test_inodes.py::test_every_step_",
    "tests/unit/raft/test_stock.py",
    "tests/unit/support/test_fuzzed_parsers.py",
    "tests/unit/mirror/test_histories.py",
)
# Exceptions, so that `make test` also kills real masters and uses real mounts.
QUICK = (
    "tests/chaos/test_leader_killed.py::test_leader_killed_in_every_phase_of_put",
    "tests/integration/mount/test_end_to_end.py",
)
LONG_TIMEOUT_S = 400  # the least for a long test; the timeout detects a hang, and must not fail a slow machine
# Slow modules that would otherwise start near the end and keep one worker busy while the others are idle.
FIRST = (
    "tests/chaos/test_mirror_sites.py",
    "tests/chaos/test_erasure_reads.py",
    "tests/chaos/test_erasure_faults.py",
    "tests/sim/test_raft_mutations.py",
    "tests/sim/test_crash_points.py",
    "tests/integration/master/test_self_healing.py",
    "tests/integration/s3/test_s3_clients.py",
)
# Modules that wait for many failovers, and so keep the short timeouts of `ClusterUnderTest`.
FAILOVER = ("tests/chaos/",)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--guarantee", metavar="TEXT", help="run only the tests of the guarantees whose name contains TEXT, in any case"
    )


def checks_guarantee(item: pytest.Item, text: str) -> bool:
    return any(text.casefold() in marker.args[0].casefold() for marker in item.iter_markers("guarantee"))


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (text := config.getoption("guarantee")) is not None:
        config.hook.pytest_deselected(items=[item for item in items if not checks_guarantee(item, text)])
        items[:] = [item for item in items if checks_guarantee(item, text)]
    for item in items:
        if item.nodeid.startswith(LONG) and not item.nodeid.startswith(QUICK):
            item.add_marker(pytest.mark.long)
        timeout = item.get_closest_marker("timeout")
        if item.get_closest_marker("long") and (timeout is None or timeout.args[0] < LONG_TIMEOUT_S):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S), append=False)
        if (marker := item.get_closest_marker("no_pauses")) and not marker.kwargs.get("reason"):
            raise pytest.UsageError(f"{item.nodeid}: no_pauses needs a reason")
    items.sort(key=lambda item: not item.nodeid.startswith(FIRST))


def pytest_collection_finish() -> None:
    """Exempt the imported modules and collected tests from garbage collection, which takes 0.2 s to scan them."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def patient_clusters(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the clusters of all modules except `FAILOVER` patient timeouts. A cluster's own settings override them."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith(FAILOVER):
            patch.setattr("dfs.testing.cluster.cluster_ini", patient_cluster_ini)
        yield


@pytest.fixture(params=["secret", pytest.param("key", marks=pytest.mark.long)])
def credential(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test with the cluster secret, and again with an access key in the clients of every `MemoryCluster`."""
    if request.param == "key":
        use_keys(monkeypatch)
    return str(request.param)


_numbers = itertools.count()  # pytest's own numbering would list the directories of all earlier tests each time


@pytest.fixture(autouse=True)
def isolated_home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Point HOME at an empty directory and unset the XDG and DFS_ variables."""
    home = tmp_path_factory.mktemp(f"home{next(_numbers)}", numbered=False)
    monkeypatch.setenv("HOME", str(home))
    for variable in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    for variable in ("DFS_CONFIG", "DFS_KEY_FILE", "DFS_SETTINGS", "DFS_LOG_FILE"):
        monkeypatch.delenv(variable, raising=False)
    yield home
    shutil.rmtree(home, ignore_errors=True)


@pytest.fixture(autouse=True)
def restored_umask() -> Iterator[None]:
    """A daemon's command sets the umask of its process, also when a test invokes it in this one."""
    before = os.umask(0o022)
    os.umask(before)
    yield
    os.umask(before)
