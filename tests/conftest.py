"""Settings for all tests, including a private home directory that protects the user's own configuration."""

import contextlib
import gc
import itertools
import logging
import math
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support.credentials import use_keys
from tests.support.durations import read_record
from tests.support.forking import ForkServer, real_starts
from tests.support.isolation import can_isolate, isolate
from tests.support.tiers import ROOT, TIERS, possible_tiers, tier_of
from tests.support.timeouts import patient_cluster_ini

# Hypothesis's time limits would cause failures on a busy machine.
settings.register_profile("any machine", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("any machine")

# Without cached bytecode, each of the roughly 1,000 processes that the tests start would recompile dfs, which costs a
# second of CPU time per daemon.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# gRPC's fork handler can deadlock when a test with a mount starts a program, which it does without vfork.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

# Without this, daemons whose home directory is on the same mount as their data would write their records to /var/tmp.
os.environ.setdefault("TMPDIR", tempfile.gettempdir())

# The programs that `make programs` installs.
os.environ["PATH"] = f"{Path(sys.prefix, 'programs', 'bin')}{os.pathsep}{os.environ['PATH']}"

TIER = pytest.StashKey[str]()
# The minimum timeout for each tier. It detects a hang, and must not fail a slow machine.
TIMEOUTS_S = {"long": 400, "full": 1800}
# Modules that wait for many failovers, and so keep the short timeouts of `ClusterUnderTest`.
FAILOVER = ("tests/chaos/",)
# Modules whose `python -m dfs` is not forked, because they test the start, the signals or the resources of a process.
REAL_STARTS = (
    "tests/integration/cli/test_locales.py",
    "tests/integration/local/test_local_cluster.py",
    "tests/integration/test_memory_use.py",
    "tests/integration/test_secrecy.py",
    "tests/unit/",
)
# Name prefixes of the temporary directories that several modules use: see tests/integration/web and tests/compat.
SHARED_DIRECTORIES = ("browser", "release-")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier")
    parser.addoption(
        "--guarantee", metavar="TEXT", help="run only the tests of the guarantees whose name contains TEXT, in any case"
    )


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput") and can_isolate():
        isolate()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer() -> Generator[None, bool, bool]:
    """Repeat a timeout. A command that runs in this process reports it as an error, and the test could hang again."""
    is_set = yield
    timeout_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, timeout_s, timeout_s)
    return is_set


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line per reason for skipping. pytest's `-rs` prints one per place in the source."""
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", ()))
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"SKIPPED [{count}] {reason.removeprefix('Skipped: ')}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module that has no test in the selected tier."""
    tier = config.getoption("tier", None)  # `pytest bench/tests` has this hook, but not the option
    if tier and collection_path.match("test_*.py"):
        return tier not in possible_tiers(collection_path.relative_to(ROOT).as_posix()) or None
    return None  # pytest's own rules apply


def checks_guarantee(item: pytest.Item, text: str) -> bool:
    return any(text.casefold() in marker.args[0].casefold() for marker in item.iter_markers("guarantee"))


def is_selected(item: pytest.Item, config: pytest.Config) -> bool:
    tier, text = config.getoption("tier"), config.getoption("guarantee")
    return tier in (None, item.stash[TIER]) and (text is None or checks_guarantee(item, text))


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m` deselect, so that every test is checked
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        tier = item.stash[TIER] = tier_of({marker.name for marker in item.iter_markers()})
        if tier not in possible_tiers(module_of(item)):
            raise pytest.UsageError(f"{item.nodeid}: the {tier} tier would miss this test; see tests/support/tiers.py")
        item.user_properties.append(("tier", tier))  # for tests/support/durations.py
        timeout = item.get_closest_marker("timeout")
        if tier != "quick" and (timeout is None or timeout.args[0] < TIMEOUTS_S[tier]):
            item.add_marker(pytest.mark.timeout(TIMEOUTS_S[tier]), append=False)
        if (marker := item.get_closest_marker("no_pauses")) and not marker.kwargs.get("reason"):
            raise pytest.UsageError(f"{item.nodeid}: no_pauses needs a reason")
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item, config)])
    items[:] = [item for item in items if is_selected(item, config)]
    sort_slowest_first(items, config.getoption("tier"))


def module_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def sort_slowest_first(items: list[pytest.Item], tier: str | None) -> None:
    """Order the modules so that no slow one keeps a worker busy at the end. One without a record may be slow."""

    def seconds(item: pytest.Item) -> float:
        recorded = durations.get(module_of(item), dict.fromkeys(TIERS, math.inf))
        return recorded[tier] if tier else sum(recorded.values())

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


@pytest.fixture(autouse=True, scope="session")
def fork_server() -> Iterator[None]:
    with ForkServer(os.environ):
        yield


@pytest.fixture(autouse=True, scope="module")
def process_starts(request: pytest.FixtureRequest) -> Iterator[None]:
    with real_starts() if request.node.nodeid.startswith(REAL_STARTS) else contextlib.nullcontext():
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
    for variable in ("DFS_CONFIG", "DFS_KEY_FILE", "DFS_SETTINGS", "DFS_LOG_FILE", "DFS_NO_CREATE"):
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


@pytest.fixture(autouse=True)
def restored_logging() -> Iterator[None]:
    """A daemon also configures the log of its process, and the log's thread must not write during a later test."""
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    yield
    for handler in root.handlers:
        handler.flush()
    root.handlers = handlers
    root.setLevel(level)
    logging.raiseExceptions = True
    logging.captureWarnings(capture=False)
