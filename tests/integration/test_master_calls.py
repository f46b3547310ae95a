"""Does each everyday verb ask the masters for each thing once? A cluster in memory, on real sockets."""

from __future__ import annotations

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
from dfs.net.messages import Message
from tests.support.in_process.cluster import MemoryCluster

MIB = 1024 * 1024
LARGE_FILES = 3  # in the local directory `tree`, beside ten small ones

# What is typed, its exit code, and what the masters hear. /f and /d/f exist. A larger file than 1 MiB is checked before
# its bytes travel: by a look at its name, unless the verb has had one, and at the quotas above it.
VERBS = (
    ("put small /new", 0, "Stat Allocate CommitFile"),
    ("put small /d", 0, "Stat Allocate CommitFile"),
    ("put -f small /f", 0, "Stat Allocate CommitFile"),
    ("put -T small /new", 0, "Allocate CommitFile"),
    ("put small /f", 1, "Stat"),
    ("put --skip-existing small /f", 0, "Stat"),
    ("put --skip-existing small /new", 0, "Stat Allocate CommitFile"),
    ("put large /new", 0, "Stat ListQuotas Allocate CommitFile"),
    ("put large /d", 0, "Stat Stat ListQuotas Allocate CommitFile"),  # /d, then /d/large
    ("put -p large /a/b/new", 0, "Stat ListQuotas Allocate CommitFile"),
    ("put -f large /f", 0, "Stat ListQuotas Allocate CommitFile"),
    ("put -T large /new", 0, "Stat ListQuotas Allocate CommitFile"),
    ("put large /f", 1, "Stat"),
    ("put -T large /f", 1, "Stat"),
    ("put large /none/new", 3, "Stat ListQuotas"),
    ("put - /new", 0, "Stat Allocate CommitFile"),
    ("append small /f", 0, "Stat Allocate AppendExtents"),  # the first tells on how many servers the file is
    ("append small /new", 0, "Stat Allocate AppendExtents"),
    ("append large /f", 0, "Stat ListQuotas Allocate AppendExtents"),
    ("append large /none/new", 3, "Stat ListQuotas"),
    ("append --lines small /f", 0, "OpenTail"),
    ("get /f back", 0, "Stat Locate"),  # the first tells files from directories, and the size for the progress bar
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
def heard(cluster: MemoryCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Prepare local and remote files; return the list of all that clients ask the masters from now on."""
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

    def noted(masters: Masters, message: Message, *arguments: Any, **options: Any) -> tuple[Message, bool]:
        names.append(type(message).__name__)
        return call(masters, message, *arguments, **options)

    monkeypatch.setattr(Masters, "call_reporting_resends", noted)
    return names


def typed(cluster: MemoryCluster, line: str) -> int:
    """Run one command line with a client of its own; return its exit code."""
    with cluster.client() as client:
        runner = CliRunner(env={"DFS_SETTINGS": "metadata.json"})
        return runner.invoke(cli, line.split(), input=b"stdin", obj=Cli(client=client)).exit_code


@pytest.mark.parametrize(("line", "code", "calls"), VERBS, ids=[line for line, _, _ in VERBS])
def test_a_verb_asks_the_masters_for_each_thing_once(
    cluster: MemoryCluster, heard: list[str], line: str, code: int, calls: str
) -> None:
    assert typed(cluster, line) == code
    assert " ".join(heard) == calls


def test_a_tree_costs_calls_for_its_large_files_only(cluster: MemoryCluster, heard: list[str]) -> None:
    assert typed(cluster, "put -r tree /") == 0
    counts = Counter(heard)
    assert counts.pop("Allocate") <= 1 + LARGE_FILES
    each = dict.fromkeys(("Stat", "ListQuotas", "CommitFile"), LARGE_FILES)
    assert counts == Counter(each) + Counter(("Stat", "MakeDirectory", "CommitMany"))


def test_a_name_that_was_free_a_moment_ago_is_looked_up_again_by_the_next_put(
    cluster: MemoryCluster, heard: list[str], tmp_path: Path
) -> None:
    with cluster.client() as client:
        assert not client.exists("/new")
        client.put(tmp_path / "large", "/new")
        heard.clear()
        with pytest.raises(FileExistsError):
            client.put(tmp_path / "large", "/new")
    assert heard == ["Stat"]


def test_a_full_quota_refuses_before_bytes_travel_and_not_what_takes_the_place_of_as_much(
    cluster: MemoryCluster, heard: list[str], tmp_path: Path
) -> None:
    with cluster.client() as client:
        client.put(tmp_path / "large", "/d/large")
        client.quotas.set("/d", stored_size=7 * MIB)  # its replicas take 6 MiB
        heard.clear()
        with pytest.raises(QuotaExceeded):
            client.put(tmp_path / "large", "/d/another")
        assert heard == ["Stat", "ListQuotas"]
        assert client.exists("/d/large")
        client.put(tmp_path / "large", "/d/large", overwrite=True)
        assert heard[-2:] == ["Allocate", "CommitFile"]
