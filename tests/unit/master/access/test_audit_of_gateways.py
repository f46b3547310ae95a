"""The audit log names HTTP clients and their denials, escapes names, and tells permanent deletes from others."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dfs.errors import AuthenticationFailed, NoQuorum
from dfs.http import auditing
from dfs.http.auditing import DenialReporter
from dfs.http.messages import Request
from dfs.master.access import audit
from dfs.net import messages as m
from dfs.net.security.auth import ClusterKey
from dfs.net.security.forwarding import HttpOrigin, forwarded
from tests.support.in_process.keys import World

ORIGIN = HttpOrigin("192.0.2.1", "r1")
REQUEST = Request("PUT", "/", "", {}, iter(()), peer=ORIGIN.client, id=ORIGIN.request_id)


class Lines(list):
    """Stands in for the audit file."""

    write, queued_size = list.append, 0

    def take(self, *fields):
        found = [tuple(json.loads(line).get(field) for field in fields) for line in self]
        self.clear()
        return found


@pytest.fixture
def world():
    with World() as made:
        yield made


@pytest.fixture
def user(world):
    return world.key("k")


@pytest.fixture
def lines(world, user):
    world.master.access_control._audit._file = made = Lines()
    return made


def test_names_stay_text_in_the_audit_log(user, lines):
    path = '/data/ü\n\x1b\x7f\x85\x9b\u2028\u202e\U000e0001\\"'
    user.put(path)
    text = lines[0].decode()
    assert text.removesuffix("\n").isprintable()
    assert "ü" in text
    assert lines.take("paths") == [([path],)]


def test_a_permanent_delete_has_its_own_record(user, lines):
    for skip_trash in False, True:
        user.put("/data/a")
        user.put("/data/b")
        user.do(m.Delete, "/data/a", skip_trash=skip_trash)
        user.do(m.DeleteMany, (m.DeletedEntry("/data/b"),), 1, skip_trash=skip_trash)
        assert lines.take("request", "permanent")[2:] == [("Delete", skip_trash), ("DeleteMany", skip_trash)]


def test_a_refused_connection_is_recorded_with_its_peer(world, user, lines):
    world.admin.do(m.RevokeKey, "k")
    with pytest.raises(AuthenticationFailed):
        world.master.access_control.gate.enter(object(), user.caller, lambda: None, "192.0.2.1:5")
    assert lines.take("request", "peer")[1:] == [("Connect", "192.0.2.1:5")]


def test_a_forwarded_mutation_names_its_client_and_has_only_the_rights_of_its_key(world, user, lines):
    for path in "/data/a", "/outside":
        message = forwarded(world.trio.key, user.caller.key_id, user.build(m.MakeDirectory, path), ORIGIN)
        world.run(user.request(message))
    assert lines.take("key", "peer", "client", "request_id", "request", "outcome") == [
        ("k", "10.0.2.1:5000", *ORIGIN, "MakeDirectory", outcome) for outcome in ("ok", "denied")
    ]


def test_a_key_holder_cannot_name_a_client(world, user, lines):
    key_id, mutation, before = user.caller.key_id, user.build(m.MakeDirectory, "/data/a"), world.files()
    own_key = ClusterKey.from_access_key(world.trio.key.derive_access_key(key_id, user.caller.generation))
    genuine = forwarded(world.trio.key, key_id, mutation, ORIGIN)
    forgeries = (
        forwarded(own_key, key_id, mutation, ORIGIN),
        forwarded(world.trio.key, b"o" * 16, mutation, ORIGIN),
        replace(genuine, client="192.0.2.2"),
        replace(genuine, header=m.encode(replace(mutation, path="/data/b"))),
    )
    for forgery in forgeries:
        assert world.run(user.request(forgery)).code == "access_denied"
    assert lines.take("client", "outcome") == [(None, "denied")] * len(forgeries)
    assert world.files() == before


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_an_unauthenticated_flood_is_counted_and_hides_no_revoked_key(world, user, lines, monkeypatch):
    monkeypatch.setattr(audit, "UNAUTHENTICATED_PER_MINUTE_MAX", 2)
    monkeypatch.setattr(auditing, "QUEUED_MAX", 3)
    failures = [NoQuorum("no leader")]

    def call(report, *_):
        if failures:
            raise failures.pop()
        return world.run(world.admin.request(report))

    reporter = DenialReporter(SimpleNamespace(_core=SimpleNamespace(masters=SimpleNamespace(call=call))))
    reporter._thread = SimpleNamespace()  # the test flushes, instead of the thread
    for number in range(50):
        reporter.add(REQUEST, m.DeniedRequest(bytes([number]) * 16, False, path="x" * 5000))
    reporter.add(REQUEST, m.DeniedRequest(user.caller.key_id, True))
    assert len(reporter._queued) == 4
    reporter.flush()
    assert not lines
    reporter.flush()
    assert max(map(len, lines)) < 1000
    world.trio.clock.advance(60)
    world.master.access_control.sweep()
    assert lines.take("key", "client", "authenticated", "count") == [
        *[(None, ORIGIN.client, False, None)] * 2,
        ("k", ORIGIN.client, True, None),
        (None, None, False, 48),
    ]


def test_no_change_happens_while_its_line_could_not_be_kept(world, user, lines):
    user.do(m.MakeDirectory, "/data/first")
    lines.clear()
    lines.queued_size = audit.QUEUED_SIZE_MAX
    for client in (user, world.admin):
        assert client.send(m.MakeDirectory, "/data/new").code == "overloaded"
    assert user.send(m.Stat, "/data/new").code == "not_found"
    assert world.admin.do(m.GetClusterStatus).is_audit_backlogged
    user.do(m.Delete, "/data/first", recursive=True)
    lines.queued_size = 0
    user.do(m.MakeDirectory, "/data/new")
    assert lines.take("request", "outcome") == [("Delete", "ok"), ("MakeDirectory", "ok")]
