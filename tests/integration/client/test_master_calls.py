"""Common commands send no redundant requests to the masters. Uses an in-memory cluster on real sockets."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.rpc.masters import Masters
from dfs.errors import QuotaExceeded
from dfs.net.messages import FollowChanges, KeepOpen, Message
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

MIB = 1024 * 1024
LARGE_FILES = 3  # in the local directory `tree`, in addition to ten small files

# Command line, exit code and expected requests. /f and /d/f exist. Before it uploads a file over 1 MiB, the client
# checks the quotas and the destination name, unless the command has already looked that name up.
COMMANDS = (
    ("put small /new", 0, "Stat Allocate CommitFile"),
    ("put small /d", 0, "Stat Allocate CommitFile"),
    ("put -f small /f", 0, "Stat Allocate CommitFile"),
    ("put -T small /new", 0, "Allocate CommitFile"),
    ("put small /f", 1, "Stat"),
    ("put --skip-existing small /f", 0, "Stat"),
    ("put --skip-existing small /new", 0, "Stat Allocate CommitFile"),
    ("put large /new", 0, "Stat Stat ListQuotas Allocate CommitFile"),  # the second looks for an unfinished upload
    ("put large /d", 0, "Stat Stat Stat ListQuotas Allocate CommitFile"),  # /d, then /d/large
    ("put -p large /a/b/new", 0, "Stat Stat ListQuotas Allocate CommitFile"),
    ("put -f large /f", 0, "Stat Stat ListQuotas Allocate CommitFile"),
    ("put -T large /new", 0, "Stat Stat ListQuotas Allocate CommitFile"),
    ("put large /f", 1, "Stat"),
    ("put -T large /f", 1, "Stat Stat"),
    ("put large /none/new", 3, "Stat Stat ListQuotas"),
    ("put - /new", 0, "Stat Allocate CommitFile"),
    ("append small /f", 0, "Stat Allocate AppendExtents"),  # Stat returns the file's replication
    ("append small /new", 0, "Stat Allocate AppendExtents"),
    ("append large /f", 0, "Stat ListQuotas Allocate AppendExtents"),
    ("append large /none/new", 3, "Stat ListQuotas"),
    ("append --lines small /f", 0, "OpenTail"),
    ("get /f back", 0, "Stat Locate"),  # Stat returns the file type, and the size for the progress bar
    ("get /f -", 0, "Locate"),
    ("get -r /d back", 0, "Stat LocateMany"),
    ("cat /f", 0, "Locate"),
    ("cp /f /new", 0, "Stat Copy"),
    ("cp -r /d /new", 0, "Stat Copy"),
    ("mv /f /new", 0, "Stat Rename"),
    ("cp -T /f /new", 0, "Copy"),
    ("mv -T /f /new", 0, "Rename"),
    ("rm /f", 0, "Delete"),
    ("mkdir /new", 0, "MakeDirectory"),
    ("touch /f", 0, "Touch"),
    ("stat /f", 0, "Stat"),
    ("ls /d", 0, "Stat ListDirectory"),
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=4 * MIB) as running:
        yield running


@pytest.fixture
def requests(cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Prepare local and remote files. Return a list that records all later requests to the masters."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tree").mkdir()
    for name in ("small", *(f"tree/small{number}" for number in range(10))):
        (tmp_path / name).write_bytes(b"small")
    for name in ("large", *(f"tree/large{number}" for number in range(LARGE_FILES))):
        (tmp_path / name).write_bytes(bytes(2 * MIB))
    with cluster.client() as client:
        for entry in client.list("/"):
            client.delete(f"/{entry.path}", recursive=True, skip_trash=True)
        client.put(b"old", "/f")
        client.put(b"old", "/d/f", parents=True)
    names: list[str] = []
    call = Masters.call_reporting_resends

    def recording(masters: Masters, message: Message, *arguments: Any, **options: Any) -> tuple[Message, bool]:
        if not isinstance(message, FollowChanges | KeepOpen):  # a mount of an earlier module may still send these
            names.append(type(message).__name__)
        return call(masters, message, *arguments, **options)

    monkeypatch.setattr(Masters, "call_reporting_resends", recording)
    return names


def run_command(cluster: MemoryCluster, line: str) -> int:
    """Run one command line with a new client and return its exit code."""
    with cluster.client() as client:
        runner = CliRunner(env={"DFS_SETTINGS": "metadata.json"})
        return runner.invoke(cli, line.split(), input=b"stdin", obj=Cli(client=client)).exit_code


@pytest.mark.parametrize(("line", "code", "calls"), COMMANDS, ids=[line for line, _, _ in COMMANDS])
def test_command_sends_no_redundant_requests(
    cluster: MemoryCluster, requests: list[str], line: str, code: int, calls: str
) -> None:
    assert run_command(cluster, line) == code
    assert " ".join(requests) == calls


def test_put_r_makes_per_file_requests_only_for_large_files(cluster: MemoryCluster, requests: list[str]) -> None:
    assert run_command(cluster, "put -r tree /") == 0
    counts = Counter(requests)
    assert counts.pop("Allocate") <= 1 + LARGE_FILES
    each = dict.fromkeys(("Stat", "ListQuotas", "CommitFile"), LARGE_FILES)
    assert counts == Counter(each) + Counter({"Stat": LARGE_FILES}) + Counter(("Stat", "MakeDirectory", "CommitMany"))


def test_put_does_not_reuse_an_earlier_negative_lookup(
    cluster: MemoryCluster, requests: list[str], tmp_path: Path
) -> None:
    with cluster.client() as client:
        assert not client.exists("/new")
        client.put(tmp_path / "large", "/new")
        requests.clear()
        with pytest.raises(FileExistsError):
            client.put(tmp_path / "large", "/new")
    assert requests == ["Stat"]


def test_full_quota_refuses_before_the_upload_but_allows_a_same_size_replacement(
    cluster: MemoryCluster, requests: list[str], tmp_path: Path
) -> None:
    with cluster.client() as client:
        client.put(tmp_path / "large", "/d/large")
        client.quotas.set("/d", stored_size=7 * MIB)  # its replicas take 6 MiB
        requests.clear()
        with pytest.raises(QuotaExceeded):
            client.put(tmp_path / "large", "/d/another")
        assert requests == ["Stat", "ListQuotas", "ListVersioning", "CheckPut"]  # the last two for the error's text
        assert client.exists("/d/large")
        client.put(tmp_path / "large", "/d/large", overwrite=True)
        assert requests[-2:] == ["Allocate", "CommitFile"]
