"""Settings for all tests, including a private home directory that protects the user's own configuration."""

from __future__ import annotations

import gc
import itertools
import math
import os
import re
import shutil
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support.credentials import use_keys
from tests.support.durations import Duration, read_record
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

ROOT = Path(__file__).parent.parent

# Node ID prefixes of the tests that `make test-long` runs instead of `make test`.
LONG = (
    "bench/tests/",
    "tests/chaos/",
    "tests/compat/",
    "tests/contract/test_chunk_store.py",
    "tests/contract/test_replicated_log.py",
    "tests/differential/",
    "tests/integration/",
    "tests/sim/",
    "tests/unit/chunk/storage/test_power_cuts.py::test_drain_",
    "tests/unit/cli/test_attributes.py::test_mode_expressions_match_chmod",
    "tests/unit/master/erasure/test_conversion_plans.py::test_files_of_mixed_sizes_",
    "tests/unit/master/state/checkpoint/test_canonical.py::test_checksum_does_not_depend_on_loaded",
    "tests/unit/master/state/checkpoint/test_shared_nodes.py::test_snapshots_cost_what_changed",
    "tests/unit/master/state/content/test_extent_pages.py::test_paged_lists_match_a_plain_model",
    "tests/unit/master/state/handlers/test_objects.py::test_listing_equals_the_sorted_keys",
    "tests/unit/master/state/test_compaction.py::test_random_writes_",
    "tests/unit/master/state/test_interactions.py::test_mixed_commands_",
    "tests/unit/master/state/test_model.py",
    "tests/unit/master/state/tree/test_inodes.py::test_every_step_",
    "tests/unit/master/state/tree/test_names.py::test_move_is_refused_exactly_",
    "tests/unit/master/test_linear_cost.py",
    "tests/unit/mirror/test_costs.py",
    "tests/unit/mirror/test_histories.py",
    "tests/unit/mirror/test_pull.py",
    "tests/unit/mount/test_supervisor.py",
    "tests/unit/raft/test_stock.py",
    "tests/unit/support/test_fuzzed_parsers.py",
    "tests/unit/support/test_pauses.py",
)
# Exceptions, so that `make test` also kills the leader of one real cluster and uses a real mount.
QUICK = (
    "tests/chaos/test_leader_killed.py::test_leader_killed_in_every_phase_of_put",
    "tests/integration/mount/test_end_to_end.py::test_an_ordinary_session_works",
)
LONG_TIMEOUT_S = 400  # the least for a long test; the timeout detects a hang, and must not fail a slow machine
# `make test-long` collects a module that `LONG` does not name only if its source matches this.
MARKS_LONG = re.compile(r"\bmark\.long\b|\b(both_credentials|credential)\b")
# Modules that wait for many failovers, and so keep the short timeouts of `ClusterUnderTest`.
FAILOVER = ("tests/chaos/",)
# Name prefixes of the temporary directories that several modules use: see tests/integration/web and tests/compat.
SHARED_DIRECTORIES = ("browser", "release-")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--guarantee", metavar="TEXT", help="run only the tests of the guarantees whose name contains TEXT, in any case"
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module whose tests `-m long` or `-m 'not long'` would all deselect."""
    has_selected = {"long": may_have_long_tests, "not long": may_have_quick_tests}.get(config.getoption("markexpr"))
    if has_selected and collection_path.match("test_*.py") and not has_selected(name_of(collection_path)):
        return True
    return None  # pytest's own rules apply


def name_of(module: Path) -> str:
    return module.relative_to(ROOT).as_posix()


def may_have_quick_tests(module: str) -> bool:
    return not module.startswith(LONG) or any(prefix.startswith(module) for prefix in QUICK)


@cache
def may_have_long_tests(module: str) -> bool:
    is_listed = module.startswith(LONG) or any(prefix.startswith(module) for prefix in LONG)
    return is_listed or bool(MARKS_LONG.search((ROOT / module).read_text(encoding="utf-8")))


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
        if item.get_closest_marker("long") and not may_have_long_tests(module_of(item)):
            raise pytest.UsageError(f"{item.nodeid}: `make test-long` would miss this long test; add it to LONG")
        timeout = item.get_closest_marker("timeout")
        if item.get_closest_marker("long") and (timeout is None or timeout.args[0] < LONG_TIMEOUT_S):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S), append=False)
        if (marker := item.get_closest_marker("no_pauses")) and not marker.kwargs.get("reason"):
            raise pytest.UsageError(f"{item.nodeid}: no_pauses needs a reason")
    sort_slowest_first(items, config.getoption("markexpr"))


def module_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def sort_slowest_first(items: list[pytest.Item], markexpr: str) -> None:
    """Order the modules so that no slow one keeps a worker busy at the end. One without a record may be slow."""

    def seconds(item: pytest.Item) -> float:
        quick_s, long_s = durations.get(module_of(item), Duration(math.inf, math.inf))
        return {"long": long_s, "not long": quick_s}.get(markexpr, quick_s + long_s)

    durations = read_record()
    items.sort(key=seconds, reverse=True)  # stable, so the tests of a module stay together and in order


def pytest_collection_finish() -> None:
    """Exempt the imported modules and collected tests from garbage collection, which takes 0.2 s to scan them."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def removed_directories(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Remove the temporary directories of a module that passed, while the other workers are busy.

    pytest would remove them all after the last test, which can take minutes.
    """
    base, failed_count = tmp_path_factory.getbasetemp(), request.session.testsfailed
    earlier = set(base.iterdir())
    yield
    if request.session.testsfailed == failed_count:
        for directory in set(base.iterdir()) - earlier:
            if not directory.name.startswith(SHARED_DIRECTORIES):
                shutil.rmtree(directory, ignore_errors=True)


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


def use_empty_home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Point HOME at an empty directory and unset the XDG and DFS_ variables."""
    home = tmp_path_factory.mktemp(f"home{next(_numbers)}", numbered=False)
    monkeypatch.setenv("HOME", str(home))
    for variable in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(variable, raising=False)
    for variable in ("DFS_CONFIG", "DFS_KEY_FILE", "DFS_SETTINGS", "DFS_LOG_FILE"):
        monkeypatch.delenv(variable, raising=False)
    yield home
    shutil.rmtree(home, ignore_errors=True)


@pytest.fixture(autouse=True, scope="module")
def module_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The home directory of module fixtures, which are set up before `isolated_home`, and of their daemons."""
    with pytest.MonkeyPatch.context() as patch:
        yield from use_empty_home(tmp_path_factory, patch)


@pytest.fixture(autouse=True)
def isolated_home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    yield from use_empty_home(tmp_path_factory, monkeypatch)


@pytest.fixture(autouse=True)
def restored_umask() -> Iterator[None]:
    """A daemon's command sets the umask of its process, also when a test invokes it in this one."""
    before = os.umask(0o022)
    os.umask(before)
    yield
    os.umask(before)
