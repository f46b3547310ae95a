"""`dfs snapshot diff`, `pull` and `promote`, and the procedures of the manual."""

import json
import shlex
import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.exit_codes import exit_code_of
from dfs.cli.group import cli
from dfs.client.core import core_of
from dfs.errors import QuotaExceeded
from dfs.mirror import promote
from dfs.net import messages as m
from dfs.testing.cluster import WAIT_S, wait_until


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


def test_a_retention_option_changes_only_its_period(sites, run):
    root = sites.root
    run(sites.source, f"dfs key create periods --path {root} --rights read,list --output k")
    sites.snapshot()
    for options, expected in ("--keep 2 --daily 3", (2, 24, 3, 12)), ("--weekly 52 --hourly 0", (2, 0, 3, 52)):
        run(sites.target, f"dfs snapshot pull --from k {root} {root} {options}")
        (entry,) = core_of(sites.target).ask(m.ListOrigins(root), m.ListOriginsReply).entries
        assert entry.origin.retention == m.Retention(*expected)


def test_what_a_pull_lacks_is_listed_until_the_failover(sites, run):
    root = sites.root
    run(sites.source, f"dfs key create partial --path {root} --rights read,list --output k")
    sites.source.put_many({f"{root}/big\n": bytes(2000), f"{root}/small": b"x"})
    sites.snapshot()
    sites.target.quotas.set(sites.target.make_directory(root).path, stored_size=1000)
    pulled = run(sites.target, f"dfs snapshot pull --from k {root} {root}", code=exit_code_of(QuotaExceeded("")))
    assert "missing 'big\\n': " in pulled.stderr
    listed = run(sites.target, f"dfs snapshot mirrors {root}").stdout
    assert (" partial " in listed, f"missing '{root}/big\\n': " in listed) == (True, True)
    assert f"mirror '{root}' lacks 1 entry" in run(sites.target, "dfs status", code=1).stdout.splitlines()[0]
    assert "1 entry is missing or out of date: 'big\\n'" in run(sites.target, f"dfs snapshot promote {root}").stderr


def test_a_mirror_that_follows_its_source_backwards_says_so(sites, run):
    root, pull = sites.root, f"dfs snapshot pull --from k {sites.root} {sites.root}"
    run(sites.source, f"dfs key create backwards --path {root} --rights read,list --output k")
    older = sites.source.snapshots.create(root, "older")
    wait_until(lambda: sites.source.touch(f"{root}/f").mtime_ms > older.created_ms, WAIT_S, "the clock advances")
    sites.source.snapshots.remove(root, newer := sites.mirror().snapshot)
    assert f"no longer has snapshot {newer}" in run(sites.target, pull).stderr
    assert f"dfs snapshot restore {root} {newer}" in run(sites.target, f"dfs snapshot promote {root}").stderr
