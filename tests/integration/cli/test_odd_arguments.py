"""Fuzz the CLI: no argument may cause "a bug in dfs".

Every command that does not start, stop or mount anything runs against a real cluster with unusual values for its
arguments and options. Local paths stay under the test's own directory.
"""

import itertools
import json
import os
import random
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from dfs.cli import exit_codes
from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.cli.registry import COMMANDS, HIDDEN
from dfs.testing.cluster import ClusterUnderTest

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
CALLS = 300  # a random sample of command lines; set SEED for another one
DAEMONS = frozenset({"up", "down", "init", "install", "master", "chunk", "chaos", "s3", "web", "serve", "server"})
WRITERS = frozenset({"get", "getmerge", "sync", "admin"})  # commands that write local files
MOUNTS = frozenset({"mount", "umount"})  # as root, an argument such as "/" would mount over a real directory
NUMBERS = ("-1", "0", "1", "007", "1e3", "nan", "inf", "-inf", "1e999", "9" * 25, "٣", "²", "½", "0x10", "1_000", "+1")
WORDS = (
    "",
    " ",
    "-",
    "--",
    "*",
    "[",
    "[!",
    "{a,b}",
    "~",
    "=",
    ",",
    "%n%z\\",
    "\\",
    "\n",
    "\x1b[2J",
    "é\u0301",
    "\udcff",
)
PATHS = (
    "/d/f",
    "/d",
    "d",
    "..",
    "/d/f/x",
    "/none",
    "/.snapshot",
    "/d/.snapshot/s",
    "/d/*",
    "//d//",
    "f" * 300,
    "x/" * 2100,
)
TIMES = ("@-1", "@99999999999", "0000-00-00", "9999-12-31T23:59:59.999999+00:00", "0001-01-01", "+99999999999k", "-0")
OPTION_VALUES = (*NUMBERS, *WORDS, *PATHS, *TIMES, "json", "f", "c1", "m1", "5s", "1G")
ARGUMENTS = (*NUMBERS, *WORDS, *PATHS, *TIMES, "nobody", "local", "loop", "cwd")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("odd"), masters=1, chunk_servers=2) as running:
        yield running


def every_command() -> Iterator[tuple[tuple[str, ...], click.Command]]:
    root = click.Context(cli, info_name="dfs")
    for name in (*COMMANDS, *HIDDEN):
        command = cli.get_command(root, name)
        assert command is not None
        if name in DAEMONS | MOUNTS:
            continue
        if isinstance(command, click.Group):
            about = click.Context(command, info_name=name, parent=root)
            for inner in command.list_commands(about):
                found = command.get_command(about, inner)
                assert found is not None
                yield (name, inner), found
        else:
            yield (name,), command


def calls(rng: random.Random) -> Iterator[list[str]]:
    """Yield command lines indefinitely, covering all commands equally."""
    commands = list(every_command())
    while True:
        for words, command in commands:
            line = list(words)
            options = [
                option
                for option in command.params
                if isinstance(option, click.Option) and option.name not in ("config", "follow")  # -f never exits
            ]
            for option in rng.sample(options, min(len(options), rng.randrange(3))):
                line.append(rng.choice(option.opts))
                if not option.is_flag:
                    line.append(rng.choice(OPTION_VALUES))
            line += rng.choices(ARGUMENTS, k=rng.choice((0, 1, 1, 1, 2, 2, 3)))
            if WRITERS.isdisjoint(words):
                yield line
            else:  # absolute paths are local, except for the first argument of `get`
                kept = len(words) + ("admin" not in words)
                yield [*line[:kept], *(word.lstrip("/") for word in line[kept:])]


def test_no_argument_causes_an_internal_error(
    cluster: ClusterUnderTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = tmp_path / "a" / "b" / "c"
    here.mkdir(parents=True)
    monkeypatch.chdir(here)
    settings = tmp_path / "settings" / "metadata.json"
    runner = CliRunner(env={"DFS_SETTINGS": str(settings), "DFS_CONFIG": str(cluster.config.source)})
    codes = {code for code, _ in exit_codes.EXIT_CODES}
    seed = int(os.environ.get("SEED") or 1)
    wrong: list[str] = []
    machine = set(Path("/").iterdir())
    for number, line in enumerate(itertools.islice(calls(random.Random(seed)), CALLS)):
        settings.unlink(missing_ok=True)
        (here / "local").write_bytes(b"1")
        if not os.path.lexists(here / "loop"):
            (here / "loop").symlink_to("loop")
        # Recreate them in case a command removed them.
        for made in (["mkdir", "-p", "/d"], ["touch", "/d/f"]) if number % 50 == 0 else ():
            runner.invoke(cli, made, obj=Cli())
        result = runner.invoke(cli, line, input=b"line\n", obj=Cli())
        if "a bug in dfs" in result.stderr or result.exit_code not in codes:
            wrong.append(f"dfs {line!r:.300}: {result.exit_code}, {result.stderr:.300}")
    assert wrong == [], f"seed {seed}"
    assert set(Path("/").iterdir()) == machine, f"files of this machine were made or removed: seed {seed}"


def test_seal_prints_its_documented_json(cluster: ClusterUnderTest) -> None:
    assert cluster.run_cli("append", "--lines", "-", "/log", stdin=b"record\n").returncode == 0
    reply = json.loads(cluster.run_cli("admin", "seal", "/log", "--json").stdout)
    assert (reply["path"], reply["outcome"], reply["length"], len(reply["servers"])) == ("/log", "sealed", 7, 2)
