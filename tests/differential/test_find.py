"""Generated `dfs find` expressions select what GNU find selects, and generated wildcards what bash expands.

The known differences are not generated. In dfs, `-size` counts bytes by default, does not round for `-`, and never
matches a directory. `-mmin` counts whole minutes, as `-mtime` counts days.
"""

import grp
import os
import pwd
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not (shutil.which("find") and shutil.which("bash")), reason="needs GNU find and bash"),
]

NAMES = (*"abkzK17!^-]_", "ab", "ka", "Ab", "a.tex", "k.TEX", ".k", ".a.tex", "a-b", "a]", "[x", "a*b", "a?b", "a\\b")
DIRECTORIES = ("t", "t/d", "t/d/k2", "t/.h", "t/e")
CLASS_MEMBERS = (*"abkK1.*^!", "a-k", "0-9", "z-a", r"\]", r"\\", r"\-", "[:digit:]", "[:alpha:]", "[:punct:]")
CASE_COUNT = 300
UIDS = (os.getuid(), 1, 54321)  # only root can give local files to the others
GIDS = (os.getgid(), 2, 54321)
USERS = (*map(str, UIDS), *(it.pw_name for it in pwd.getpwall() if it.pw_uid in UIDS))
GROUPS = (*map(str, GIDS), *(it.gr_name for it in grp.getgrall() if it.gr_gid in GIDS))


@pytest.fixture(scope="module")
def trees(tmp_path_factory):
    """Store the same tree locally and in a cluster. Yield the local directory, and a function that runs dfs."""
    local = tmp_path_factory.mktemp("find")
    rand = random.Random(0)
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        for directory in DIRECTORIES:
            (local / directory).mkdir()
            client.make_directory(f"/{directory}")
        for path in (f"{directory}/{name}" for directory in DIRECTORIES[:-1] for name in NAMES):
            content = bytes(rand.choice((0, 1, 1023, 1024, 1025, 2048, 3000)))
            mtime_s = time.time() - rand.choice((0.25, 1.5, 2.5, 8.5)) * 86_400
            (local / path).write_bytes(content)
            os.utime(local / path, (mtime_s, mtime_s))
            client.put(content, f"/{path}")
            client.utime(f"/{path}", (mtime_s, mtime_s))
        for name, target in (("to-file", "a"), ("to-directory", "d"), (".h/dangling", "none")):
            (local / "t" / name).symlink_to(target)
            client.symlink(target, f"/t/{name}")
        for entry in sorted(local.rglob("*")):
            if os.geteuid() == 0:
                os.lchown(entry, rand.choice(UIDS), rand.choice(GIDS))
            client.chown(
                f"/{entry.relative_to(local)}", entry.lstat().st_uid, entry.lstat().st_gid, follow_symlinks=False
            )

        def dfs(*words: str) -> list[bytes]:
            context = Cli(client=client, environ={"DFS_SETTINGS": str(local / "metadata.json")})
            result = CliRunner().invoke(cli, words, obj=context, catch_exceptions=False)
            assert result.exit_code == 0 or "no path matches" in result.stderr, (words, result.stderr)
            return sorted(result.stdout_bytes.split(b"\0"))

        yield local, dfs


def reference(directory: Path, *command: str) -> list[bytes]:
    environ = {"PATH": os.environ["PATH"], "LC_ALL": "C"}
    done = subprocess.run(command, cwd=directory, env=environ, capture_output=True, check=True, timeout=60)
    return sorted(done.stdout.split(b"\0"))


def bracket(rand: random.Random) -> str:
    members = rand.sample(CLASS_MEMBERS, rand.randint(1, 3))
    if members[0] in "^!":
        members.insert(0, "]")
    if members[0] == ".":  # `[.` starts a collating symbol
        members.insert(0, "-")
    return f"[{rand.choice(('', '!', '^'))}{''.join(members)}{rand.choice(('', '', '-'))}]"


def pattern(rand: random.Random) -> str:
    """Return a pattern for one name. It has a wildcard that is not escaped."""
    literal = rand.choice(("", "", "a", "k", ".", r"\.", "]", r"\*", r"\?", r"\[", r"a\\", ".tex"))
    parts = [literal, rand.choice(("*", "?", bracket(rand), bracket(rand))), rand.choice(("", "*", "*", "**"))]
    rand.shuffle(parts)
    return "".join(parts)


def expression(rand: random.Random) -> list[str]:
    words = rand.choice(([], [], ["-maxdepth", str(rand.randrange(3))], ["-mindepth", str(rand.randrange(3))]))
    for _ in range(rand.randint(1, 3)):
        sign = rand.choice(("+", "-", ""))
        test = rand.choice(
            (
                ["-name", pattern(rand)],
                ["-name", pattern(rand)],
                ["-iname", pattern(rand)],
                ["-path", rand.choice(("t", "*/", "t/d")) + pattern(rand)],
                ["-type", rand.choice("fdl")],
                ["-size", rand.choice((f"{sign}1024c", f"{sign}1c", "+1k", "1k", "2k"))],
                ["-mtime", f"{sign}{rand.choice((1, 2, 7))}"],
                ["-mmin", rand.choice(("+60", "-60", "+3000", "-3000"))],
                ["-empty"],
                ["-user", rand.choice(USERS)],
                ["-group", rand.choice(GROUPS)],
            )
        )
        if test[0] == "-size":
            words += ["!", "-type", "d"]
        words += [*rand.choice(([], [], ["!"], ["-not"], ["!", "!"])), *test]
    return words


def test_find_selects_what_gnu_find_selects(trees):
    local, dfs = trees
    rand = random.Random(1)
    results = set()
    for _ in range(CASE_COUNT):
        words = ["t", *expression(rand)]
        expected = reference(local, "find", *words, "-print0")
        assert dfs("find", *words, "-0") == expected, words
        results.add(tuple(expected))
    assert len(results) > CASE_COUNT / 3


@pytest.mark.parametrize("kind", ["user", "group"])
@pytest.mark.parametrize("name", ["no-such-name", "", "1x"])
def test_an_unknown_owner_is_refused_as_by_gnu_find(trees, kind, name):
    words = ["find", "t", "!", f"-{kind}", name]
    with pytest.raises(subprocess.CalledProcessError):
        reference(trees[0], *words)
    with pytest.raises(AssertionError, match=f"unknown {kind} '{name}' on this machine"):
        trees[1](*words)


@pytest.mark.parametrize("start", ["t/to-directory", "t/to-directory/", "t/to-file", "t/.h/dangling"])
def test_find_follows_a_starting_link_when_gnu_find_does(trees, start):
    local, dfs = trees
    rand = random.Random(3)
    for words in ([], *(expression(rand) for _ in range(10))):
        assert dfs("find", start, *words, "-0") == reference(local, "find", start, *words, "-print0"), words


def test_wildcards_select_what_bash_selects(trees):
    local, dfs = trees
    rand = random.Random(2)
    results = set()
    for _ in range(CASE_COUNT):
        typed = "t/" + rand.choice(("", "", "d/", "[!a]/", "*o*y/")) + pattern(rand) + rand.choice(("", "", "", "/"))
        script = f'shopt -s nullglob; for p in {typed}; do printf "%s\\0" "${{p%/}}"; done'
        expected = [name for name in reference(local, "bash", "-c", script) if name.rpartition(b"/")[2].strip(b".")]
        assert [name for name in dfs("find", typed, "-maxdepth", "0", "-0") if name] == expected, typed
        results.add(tuple(expected))
    assert len(results) > CASE_COUNT / 5
