"""Credentials that the operator chooses: how they are read, and which access key they act as."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from dfs.errors import ConfigError, OutcomeUnknown, Overloaded
from dfs.http.messages import WouldBlock
from dfs.net.messages import KeyRights, KeyState
from dfs.s3 import accounts
from dfs.s3.accounts import Accounts
from dfs.s3.credentials import ID_VARIABLE, SECRET_VARIABLE, Choice, parse_credentials, read_choices
from dfs.s3.key_binding import _own_key_id, bind, refusals
from dfs.s3.protocol.errors import S3Error
from tests.support.in_process.cluster import MemoryCluster

SECRET = "hunter2hunter2"
FILE = f"[alice]\naccess_key_id = app\nsecret_access_key = {SECRET}\n"
ENVIRONMENT = {ID_VARIABLE: "admin", SECRET_VARIABLE: SECRET}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    "secret", ["100%(a)s%%", "#pass#;word", 'it\'s "so"', "'a=b: c/+", "[pässwörd]", "$HOME\\n\\t"]
)
def test_a_file_is_read_as_people_save_it(encoding, newline, secret):
    text = f"# users\n\n[ alice ]  # the app\n  AWS_ACCESS_KEY_ID=a/b\n; note\nsecret_access_key =\t{secret} "
    data = text.replace("\n", newline).encode(encoding)
    assert parse_credentials(data, "f") == [Choice("f, line 3", "a/b", secret, "alice")]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("# nothing\n", "contains no credentials"),
        (SECRET, "line 1: expected"),
        (f"[a]\n{SECRET}=\n", "line 2: expected"),
        (FILE.replace("[alice]", ""), "line 2: a line `\\[KEY\\]`"),
        (FILE + "secret_access_key = other-secret", "line 4: secret_access_key is repeated"),
        (FILE.replace("access_key_id = app", ""), "line 1: access_key_id is missing"),
        (FILE.replace(SECRET, f'"{SECRET}"'), "enclosed in quotes"),
        (FILE.replace(SECRET, f"{SECRET} # old"), "line 3: a comment"),
        (FILE.replace(SECRET, SECRET[:7]), "8 to 256 characters"),
        (FILE.replace(SECRET, SECRET * 20), "8 to 256 characters"),
        (FILE.replace(SECRET, f"{SECRET}\u200b"), "invisible"),
        (FILE.replace("app", f"a,{SECRET}"), "without spaces or commas"),
        (FILE + FILE, "line 4: the access key ID is also in .*line 1"),
        (FILE.replace("app", "admin"), "the environment: the access key ID is also in"),
        (FILE.replace(SECRET, f"{SECRET}\xe9").encode("latin-1"), "not UTF-8"),
        (FILE.encode("utf-16-le"), "byte-order mark"),
        pytest.param(FILE + "#" * 2**20, "larger than", id="large"),
    ],
)
def test_an_error_names_its_cause_and_not_the_secret(tmp_path, content, cause):
    file = tmp_path / "credentials"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError, match=cause) as raised:
        read_choices(file, ENVIRONMENT)
    assert SECRET[:7] not in str(raised.value)


def test_both_variables_are_needed():
    assert read_choices(None, dict.fromkeys(ENVIRONMENT, "")) == []
    [choice] = read_choices(None, {name: f"{value}\n" for name, value in ENVIRONMENT.items()})
    assert (choice.access_key_id, choice.secret, SECRET in repr(choice)) == ("admin", SECRET, False)
    for missing in ENVIRONMENT:
        with pytest.raises(ConfigError, match=f"{missing} is missing"):
            read_choices(None, {name: value for name, value in ENVIRONMENT.items() if name != missing})


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(accounts, "RECORD_AGE_MAX_S", 0)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        yield client


def from_environment(node, access_key_id="admin", root="/s3"):
    return bind(node, root, read_choices(None, {**ENVIRONMENT, ID_VARIABLE: access_key_id}))


def from_file(node, key="alice"):
    return bind(node, "/s3", parse_credentials(FILE.replace("alice", key).encode(), "f"))


def signed(access_key_id, secret=SECRET):
    return SimpleNamespace(key_id=access_key_id, verify=secret.__eq__)


def test_gateways_that_start_together_create_one_key(node):
    with ThreadPoolExecutor(4) as threads:
        [(credential,)] = set(threads.map(from_environment, [node] * 4))
    [key] = node.keys.list()
    assert (key.key_id, key.name, key.root, key.rights) == (credential.key_id, "s3-admin", "/s3", 31)
    assert SECRET not in repr(credential)


@pytest.mark.parametrize("access_key_id", ["taken", "a/b", "x" * 128, SECRET])
def test_an_id_that_cannot_be_the_name_of_the_key_works(node, access_key_id):
    node.keys.create("s3-taken", "/other", "read")
    [credential] = from_environment(node, access_key_id)
    assert node.keys.get(credential.key_id).name == f"s3-{credential.key_id.hex()}"


def test_another_root_does_not_widen_the_key(node):
    assert from_environment(node) == from_environment(node, root="/s3/inner")
    with pytest.raises(ConfigError, match="created for the directory '/s3'"):
        from_environment(node, root="/")


def test_a_restart_does_not_undo_a_revocation(node):
    node.keys.create("alice", "/s3", "read")
    before = from_environment(node) + from_file(node)
    for name in ("s3-admin", "alice"):
        node.keys.revoke(name)
        new = node.keys.create(name, "/", "read,list,write")
    assert from_environment(node) + from_file(node) == before
    with closing(Accounts(node, before)) as known:
        for access_key_id in ("admin", "app"):
            with pytest.raises(S3Error, match="revoked"):
                known.authenticate(signed(access_key_id))
    assert from_file(node, new.key_id.hex().upper())[0].key_id == new.key_id


@pytest.mark.parametrize("name", ["alcie", "Alice", " ", SECRET])
def test_a_mistyped_name_gets_no_key(node, name):
    key = node.keys.create("alice", "/s3", "read")
    with pytest.raises(ConfigError, match="f, line 1: no access key") as raised:
        from_file(node, name)
    assert SECRET not in str(raised.value)
    assert node.keys.list() == [key]


def test_chosen_credentials_do_not_mix_with_generated_ones(node):
    key = node.keys.create("alice", "/s3", "read")
    key_id, generated = key.key_id.hex().upper(), node.keys.key_file(key).key.secret.hex()
    with closing(Accounts(node, from_file(node))) as known:
        before = known.authenticate(signed("app"))
        assert before.client.keys.own() == known.authenticate(signed(key_id, generated)).record == key
        for signature in (signed("app", generated), signed(key_id)):
            with pytest.raises(S3Error, match="signature is wrong"):
                known.authenticate(signature)


def works(node, credential):
    with closing(Accounts(node, [credential])) as known, suppress(S3Error):
        return known.authenticate(signed(credential.access_key_id, credential.secret)).client.keys.own() is not None
    return False


@pytest.mark.parametrize("name", ["alice", ""], ids=["file", "environment"])
def test_a_rotation_ends_a_chosen_secret_for_good_and_a_new_secret_works(node, name):
    leaked, new = (Choice("f", "app", secret, name) for secret in (SECRET, "a new secret"))
    node.keys.create("alice", "/s3", "read")
    (credential,) = bind(node, "/s3", [leaked])
    with closing(Accounts(node, [credential])) as running:
        download = running.authenticate(signed("app"))
        node.keys.rotate(download.record.name)
        for use in (download.check_active, lambda: running.authenticate(signed("app"))):
            with pytest.raises(S3Error, match="rotated"):
                use()
    restarts = [leaked, new, leaked, new]
    assert [works(node, *bind(node, "/s3", [choice])) for choice in restarts] == [False, True, False, True]
    assert list(refusals(node, [leaked, new])) == [
        f"the access key {download.record.name} is rotated; choose a new secret, and restart"
    ]


def test_a_rotation_before_the_first_start_does_not_end_a_secret(node):
    """This is also the state of a cluster whose gateways have run a release that recorded no secrets."""
    node.keys.create("alice", "/s3", "read")
    node.keys.rotate("alice")
    assert works(node, *from_file(node))


@pytest.mark.parametrize("cause", ["limit", "error"])
def test_a_secret_that_cannot_be_recorded_works_until_the_first_rotation(node, monkeypatch, cause):
    if cause == "limit":
        monkeypatch.setattr("dfs.s3.chosen_secrets.SECRETS_MAX", 0)
    else:
        node.setxattr("/", "user.large", bytes(16_370))
    assert works(node, *from_environment(node))
    node.keys.rotate("s3-admin")
    assert not works(node, *from_environment(node))


def test_a_chosen_id_cannot_take_the_place_of_the_key_behind_a_setting(node, monkeypatch):
    monkeypatch.setattr(accounts, "RECORD_AGE_MAX_S", 3600)
    key = node.keys.create("alice", "/s3", "read")
    with closing(Accounts(node, from_environment(node, key.key_id.hex().upper()))) as known:
        assert known.authenticate(signed(key.key_id.hex().upper())).record != key
        assert known.of_key(key.key_id).record == key


def test_the_account_of_a_setting_ends_with_its_key(node):
    key = node.keys.create("alice", "/s3", "read")
    with closing(Accounts(node)) as known:
        known.of_key(key.key_id)
        node.keys.revoke("alice")
        with pytest.raises(S3Error, match="revoked"):
            known.of_key(key.key_id)


def test_a_gateway_waits_for_masters_that_wait_for_a_chunk_server(node):
    outcomes = [Overloaded("starting"), OutcomeUnknown("the leader has restarted"), mock.DEFAULT]
    with mock.patch.object(type(node.keys), "create", wraps=node.keys.create, side_effect=outcomes):
        [credential] = from_environment(node)
    assert [key.key_id for key in node.keys.list()] == [credential.key_id]


def test_the_event_loop_uses_only_cached_accounts(node, monkeypatch):
    async def in_loop(secret=SECRET):
        return known.authenticate(signed("admin", secret))

    monkeypatch.setattr(accounts, "RECORD_AGE_MAX_S", 3600)
    with closing(Accounts(node, from_environment(node))) as known:
        with pytest.raises(WouldBlock):
            asyncio.run(in_loop())
        assert known.authenticate(signed("admin")) is asyncio.run(in_loop())
        with pytest.raises(WouldBlock):
            asyncio.run(in_loop("wrong"))


def test_the_logs_get_the_id_of_the_key_and_never_a_secret(node):
    secret = "AB" * 16  # has the form of a generated ID
    [credential] = bind(node, "/s3", [Choice("the environment", "admin", secret)])
    known = Accounts(node, [credential])
    logged = [accounts.parse_key_id(known.claimed_key(text)) for text in ("admin", secret, "CD" * 16)]
    assert logged == [credential.key_id, b"", b"\xcd" * 16]


def described(node, lines):
    return bind(node, "/s3", parse_credentials((FILE + lines).encode(), "f"))


@pytest.mark.parametrize(
    ("lines", "root", "rights"),
    [
        ("rights = write, read\npath = /s3", "/s3", ["read", "append", "write"]),
        ("path = /s3/a b/\nrights=list", "/s3/a b", ["list"]),
    ],
)
def test_a_section_with_rights_creates_its_key_once(node, lines, root, rights):
    with ThreadPoolExecutor(3) as pool:
        ((credential,),) = set(pool.map(lambda _: described(node, lines), range(3)))
    (key,) = node.keys.list()
    assert (key.key_id, key.name, key.root, KeyRights(key.rights).names) == (credential.key_id, "alice", root, rights)
    with pytest.raises(ConfigError, match="already exists with the rights"):
        described(node, "rights = read")
    node.keys.grant("alice", root, "append")
    assert described(node, lines) == (credential,)
    assert node.keys.list()[0].grants.rights == KeyRights.APPEND
    node.keys.revoke("alice")
    assert described(node, lines) == (credential,)
    assert [it.state for it in node.keys.list()] == [KeyState.REVOKED]


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ("path = /s3/a", "rights must be"),
        ("rights = read", "needs a line `path = DIRECTORY`"),
        (f"rights = {SECRET}", "rights must be a list of read, list, append, write and govern$"),
        ("rights = read\npath = a", "absolute"),
        ("rights = read\npath = /other", "outside"),
    ],
)
def test_a_wrong_description_creates_no_key(node, lines, cause):
    with pytest.raises(ConfigError, match=cause):
        described(node, lines)
    assert not node.keys.list()


def test_a_section_without_a_path_keeps_its_existing_key(node):
    assert described(node, "rights = read\npath = /s3") == described(node, "rights = read")


def test_a_revocation_outlasts_the_record_of_its_key(node, monkeypatch):
    lines = "rights = read\npath = /s3"
    assert len(from_environment(node) + described(node, lines)) == 2
    monkeypatch.setattr("dfs.master.state.clients.keys.KEYS_MAX", 2)
    for name in ("s3-admin", "alice"):
        node.keys.revoke(name)
        node.keys.create(f"after-{name}", "/s3", "read")
    monkeypatch.undo()
    assert from_environment(node) + described(node, lines) == ()
    assert [key.name for key in node.keys.list()] == ["after-alice", "after-s3-admin"]


def test_credentials_from_before_the_govern_right_keep_their_key(tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.master.conversion.LEVEL_PREVIOUS", 5)
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1, level=5) as cluster, cluster.client() as node:
        key_id = _own_key_id("admin")
        node.keys.create("s3-admin", "/s3", "read,list,write", key_id=key_id)  # as the gateway of 0.5.0 did
        monkeypatch.undo()
        cluster.run(cluster.masters[0].conversion.run_once())
        assert [credential.key_id for credential in from_environment(node)] == [key_id]
        assert [(key.name, key.rights) for key in node.keys.list()] == [("s3-admin", 15)]
