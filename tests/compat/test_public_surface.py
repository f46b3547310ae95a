"""A program that follows the manual of the last release keeps working: library, commands, JSON and cluster.ini.

tests/data/compat records what that manual shows: surface.json has the library, the options and the JSON keys, and
calls.txt has command lines with their exit codes. programs/library_program.py uses the library. To break something on
purpose, write the upgrade step in CHANGELOG.md, and delete it from the record.

`python tests/compat/test_public_surface.py` records a new release.
"""

import json
import os
import re
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.admin.local.cluster import LocalCluster
from tests.compat.clusters import give_free_ports, running, wait_settled
from tests.compat.command_line import Shape, command_options, lost_keys, refused_options, shape
from tests.compat.commands import ROOT, Commands, summary
from tests.compat.library import breaking_changes, documented_surface
from tests.compat.released_programs import check_program_works

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Existing programs keep working")]


DATA = ROOT / "tests" / "data" / "compat"
SURFACE = DATA / "surface.json"
CLUSTERS = sorted(DATA.glob("cluster-v*.ini"))
PROGRAM = ROOT / "tests" / "compat" / "programs" / "library_program.py"


def recorded(section: str) -> dict[str, Any]:
    return json.loads(SURFACE.read_text(encoding="utf-8"))[section]


def test_library_keeps_every_released_method_and_field() -> None:
    assert breaking_changes(recorded("library")) == []


def test_removed_or_changed_name_is_reported() -> None:
    before = {
        "dfs.client:DfsClient.gone": [],
        "dfs.client:DfsClient.stat": [["name", "place", False]],
        "dfs.errors:NotFound": {"code": "not_found", "bases": ["KeyError"]},
    }
    assert breaking_changes(before) == [
        "dfs.client:DfsClient.gone: was removed",
        "dfs.client:DfsClient.stat: parameter name was removed",
        "dfs.client:DfsClient.stat: new required parameter path",
        "dfs.errors:NotFound: no longer derives from KeyError",
    ]


def test_commands_keep_every_released_option(tmp_path: Path) -> None:
    with Commands(tmp_path / "cluster.ini") as dfs:
        assert refused_options(dfs, recorded("options")) == []


@pytest.mark.timeout(240)
def test_programs_and_scripts_of_the_last_release_still_work(tmp_path: Path) -> None:
    cluster_ini = newest_cluster(tmp_path)
    with Commands(cluster_ini) as dfs, running(cluster_ini) as daemons:
        check_up_restarts_stopped_nodes(dfs, daemons)
        check_program_works(dfs, cluster_ini, PROGRAM)
        shapes, wrong = run_calls(dfs, cluster_ini, tmp_path)
        for call, before in recorded("json").items():
            wrong += [f"dfs {call}: {line}" for line in lost_keys(before, shapes.get(call))]
        assert wrong == []


def check_up_restarts_stopped_nodes(dfs: Commands, daemons: LocalCluster) -> None:
    daemons.stop("c4")
    dfs.do("up", "--wait", "40")
    assert set(daemons.pids()) == set(daemons.names)


def run_calls(dfs: Commands, cluster_ini: Path, place: Path) -> tuple[dict[str, Shape], list[str]]:
    """Run calls.txt. Return the shapes of all JSON output, and the commands with an unexpected exit code."""
    work = prepare_directory(cluster_ini, place)
    shapes, wrong = {}, []
    for codes, words, stdin in calls():
        given = words
        if "{trash}" in words:
            given = words.replace("{trash}", str(dfs.json("trash", "ls")[-1]["trash_id"]))
        command, *rest = shlex.split(given.replace("\\", "\\\\"))
        if command == "status":
            wait_settled(cluster_ini)
        done = dfs.run(command, *rest, stdin=stdin, cwd=work)
        if str(done.returncode) not in codes:
            wrong.append(f"dfs {summary(done)}, was {' or '.join(codes)}")
        elif "--json" in words and done.returncode in (0, 1) and done.stdout:
            shapes[words] = shape(json.loads(done.stdout))
    return shapes, wrong


def calls() -> Iterator[tuple[list[str], str, bytes]]:
    """Yield the permitted exit codes, the command line and the stdin of each call."""
    stdin = b""
    for line in (DATA / "calls.txt").read_text(encoding="utf-8").splitlines():
        if line.startswith("< "):
            stdin = line[2:].encode().decode("unicode_escape").encode()
        elif re.match(r"\d", line):
            codes, words = line.split(" ", 1)
            yield codes.split(","), words, stdin
            stdin = b""


def prepare_directory(cluster_ini: Path, place: Path) -> Path:
    """Create the working directory that the recorded commands expect."""
    work = place / "work"
    (work / "photos" / "2024" / "empty").mkdir(parents=True)
    (work / "notes.txt").write_text("first line\nsecond line\nthird line\n")
    (work / "more.txt").write_text("fourth line\n")
    (work / "photos" / "cat.jpg").write_bytes(os.urandom(1_500_000))
    (work / "photos" / "2024" / "dog.jpg").write_bytes(os.urandom(90_000))
    (place / "stranger.secret").write_text("0" * 64)
    (place / "stranger.secret").chmod(0o600)
    text = cluster_ini.read_text().replace("data/", f"{place}/data/")
    (work / "stranger.ini").write_text(text.replace(f"{place}/data/cluster.secret", f"{place}/stranger.secret"))
    (work / "silent.ini").write_text(text)
    give_free_ports(work / "silent.ini")
    return work


def newest_cluster(place: Path) -> Path:
    """Return the latest release's cluster.ini, after checking that it has the keys of all earlier ones."""
    *before, last = ({line.partition(" = ")[0] for line in path.read_text().splitlines()[1:]} for path in CLUSTERS)
    assert not set().union(*before) - last, "a key is missing"
    cluster_ini = place / "cluster.ini"
    cluster_ini.write_text(CLUSTERS[-1].read_text())
    give_free_ports(cluster_ini)
    return cluster_ini


def write() -> None:
    """Record the current interface, with one line for each name or command."""
    manual = (ROOT / "docs" / "reference" / "library.md").read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory(prefix="dfs-surface-") as directory:
        cluster_ini = newest_cluster(Path(directory))
        with Commands(cluster_ini) as dfs, running(cluster_ini):
            shapes, wrong = run_calls(dfs, cluster_ini, Path(directory))
            assert not wrong, "\n".join(wrong)
            found = {"library": documented_surface(manual), "options": command_options(dfs), "json": shapes}
    sections = []
    for section, entries in found.items():
        lines = [f"{json.dumps(name)}: {json.dumps(entries[name], sort_keys=True)}" for name in sorted(entries)]
        sections.append(f'"{section}": {{\n' + ",\n".join(lines) + "\n}")
    SURFACE.write_text("{\n" + ",\n".join(sections) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    write()
