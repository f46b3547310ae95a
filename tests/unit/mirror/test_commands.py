"""`dfs snapshot diff`, `pull` and `promote`, and the procedures of the manual."""

from __future__ import annotations

import json
import shlex
import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.namespace import core_of
from dfs.mirror import promote
from dfs.net import messages as m
from tests.support.deployment.guide import GUIDE, blocks
from tests.support.in_process.mirror import picture


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def invoke(client, *lines, code=0):
        for line in lines:
            result = CliRunner().invoke(cli, shlex.split(line)[1:], obj=Cli(client=client))
            assert result.exit_code == code, (line, result.output)
        return result

    return invoke


def test_diff_shows_attributes_ranges_and_paths(sites, run):
    client, root = sites.source, sites.root
    names = ("d/data", "d/same", "gone", "log", "mode", "owner", "xattr")
    client.put_many({f"{root}/{name}": bytes(100) for name in names}, parents=True)
    diff = f"dfs snapshot diff {root} {sites.snapshot()}"
    client.rename(f"{root}/d", f"{root}/e\n")
    client.write_at(f"{root}/e\n/data", 10, b"abc")
    client.truncate(f"{root}/e\n/data", 150)
    client.delete(f"{root}/gone")
    client.append_record(f"{root}/log", b"open")
    client.chmod(f"{root}/mode", 0o600)
    client.chown(f"{root}/owner", 7, 7)
    client.setxattr(f"{root}/xattr", "user.a", b"")
    assert run(client, f"{diff} --ranges").stdout.splitlines() == [
        *("R  d -> e\\n/", "M  e\\n/data", "     3 bytes at 10", "     50 bytes at 100 (hole)", "-  gone"),
        *("M  log", "     4 bytes at 100", "M  mode", "M  owner", "M  xattr"),
    ]
    ranges = json.loads(run(client, f"{diff} --ranges --json").stdout)[1]["ranges"]
    assert ranges[0] == {"offset": 10, "length": 3, "is_hole": False}
    existing = ["e\n", "e\n/data", "e\n/same", *names[3:]]
    assert run(client, f"{diff} --paths -0 --existing").stdout.split("\0") == [*existing, ""]
    assert json.loads(run(client, f"{diff} --paths --json").stdout) == sorted(["d", *names[:3], *existing])
    run(client, f"{diff} -0", code=2)


@pytest.mark.parametrize(("rights", "visible"), [("list", ()), ("read,list", (("user.a", b"x"),))])
def test_a_diff_hides_the_attributes_that_a_key_cannot_read(sites, rights, visible):
    client, root = sites.source, sites.root
    for path in root, client.touch(f"{root}/f").path:
        client.setxattr(path, "user.a", b"x")
        client.setxattr(path, "trusted.a", b"x")
    with client.as_key(client.keys.create(rights[:4], root, rights)) as user:
        reply = core_of(user).ask(m.DiffDirectories(root, root, ((None, ""), ("", None))), m.DiffDirectoriesReply)
    statuses = [*reply.roots, *((it.old or it.new).status for it in reply.differences)]
    assert [status.xattrs for status in statuses] == [visible] * 4


def test_follow_retries_reports_once_and_ends_at_a_promotion(sites, run, monkeypatch):
    root = sites.root
    run(sites.source, f"dfs key create follower --path {root} --rights read,list --output k")
    between = [lambda: None, sites.snapshot, lambda: None, sites.snapshot, lambda: promote(sites.target, root)]
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: between.pop(0)())
    monkeypatch.setattr("dfs.cli.files.pull.time", clock)
    result = run(sites.target, f"dfs snapshot pull --from k {root} {root} --follow --json", code=1)
    assert [json.loads(line)["snapshot"] for line in result.stdout.splitlines()] == sites.names() == ["s1000", "s1001"]
    assert (result.stderr.count("has no snapshots"), result.stderr.count("was promoted")) == (1, 1)


def test_the_manual_fails_over_and_back(sites, run):
    a, b = sites.source, sites.target
    at_source, at_target = blocks("set-up", GUIDE.with_name("mirror.md"))
    a.put(bytes(500_000), "/projects/large", parents=True)
    run(a, *at_source, "dfs snapshot create /projects first")
    assert "first" in run(b, *at_target).stdout
    a.put(b"only at A", "/projects/late")
    run(b, *blocks("fail-over")[0])
    b.write_at("/mirrors/projects/large", 5, b"at B")
    steps = blocks("fail-back")
    run(b, *steps[0])
    back = run(a, *steps[1])
    assert ", 4 B in" in back.stdout
    (saved,) = [it.name for it in a.snapshots.list("/projects") if it.name in back.stderr]
    assert a.exists(f"/projects/.snapshot/{saved}/late")
    b.put(b"last", "/mirrors/projects/last")
    expected = picture(b, "/mirrors/projects")
    run(b, *steps[2])
    run(a, *steps[3])
    resumed = run(b, *steps[4])
    assert (", 0 B in" in resumed.stdout, resumed.stderr) == (True, "")
    assert picture(a, "/projects") == picture(b, "/mirrors/projects") == expected
    assert not next(b.snapshots.mirrors("/mirrors")).is_promoted


def test_local_changes_that_stay_are_reported(sites, run):
    root = sites.root
    run(sites.source, f"dfs key create idle --path {root} --rights read,list --output k")
    sites.mirror()
    pull = f"dfs snapshot pull --from k {root} {root} --verify"
    assert run(sites.target, pull).stderr == ""
    sites.target.put(b"mine", f"{root}/f")
    for line in pull, f"dfs snapshot promote {root}":
        assert f"dfs snapshot diff {root} s1000" in run(sites.target, line).stderr


def test_follow_does_not_take_over_a_directory_with_files(sites, run):
    """A promoted mirror becomes such a directory when its pulled snapshots are removed."""
    root = sites.root
    run(sites.source, f"dfs key create unit --path {root} --rights read,list --output k", f"dfs snapshot create {root}")
    sites.target.put(b"mine", f"{root}/f", parents=True)
    assert "without --follow" in run(sites.target, f"dfs snapshot pull --from k {root} {root} --follow", code=1).stderr
    assert sites.target.exists(f"{root}/f")
