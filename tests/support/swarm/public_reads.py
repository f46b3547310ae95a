"""The steps of the feature "public reads": an actor changes the policy of its home, and all send anonymous requests."""

import contextlib
import json
from urllib.parse import quote

from dfs.rules.upload_names import UPLOADS
from tests.support.swarm.actor import NAMES, Actor, Skip
from tests.support.swarm.configuration import ACTORS, ALL_RIGHTS, EXPIRING, ROOT, home_of
from tests.support.swarm.history import Grant
from tests.support.swarm.interfaces import S3, Anonymous, s3_credentials
from tests.support.swarm.steps import delete_path, list_directory, put_path, read_path, snapshot_path, step

FEATURE = "public reads"
PREFIXES = ("a", "b ", "d+é", "f/", EXPIRING)  # the key "f" is not below "f/"
WRITABLE = "b "  # the only prefix that a policy opens for writes


def _anonymous(actor: Actor) -> Anonymous:
    return Anonymous(actor.s3.gateway)


def _policy(bucket: str, grant: Grant) -> bytes:
    allowed = {"s3:GetObject": [f"arn:aws:s3:::{bucket}/{prefix}*" for prefix in grant.prefixes]}
    allowed |= {"s3:ListBucket": [f"arn:aws:s3:::{bucket}"]} if grant.may_list else {}
    if writable := [f"arn:aws:s3:::{bucket}/{prefix}*" for prefix in grant.writable]:
        allowed |= dict.fromkeys(("s3:PutObject", "s3:DeleteObject"), writable)
    statements = [
        {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": [action], "Resource": resources}
        for action, resources in allowed.items()
    ]
    return json.dumps({"Version": "2012-10-17", "Statement": statements}).encode()


# --- policies


def publish(actor: Actor) -> None:
    """Set a policy with a new access key, which can then be revoked without harm to the other steps."""
    rng, keys, name = actor.rng, actor.admin.client.keys, f"publisher-{next(actor.numbers)}"
    readable, writable = rng.choice((("",), tuple(rng.sample(PREFIXES, 2)))), rng.choice(((), (WRITABLE,), (WRITABLE,)))
    grant = Grant(readable, may_list=rng.random() < 0.5, writable=writable)
    with actor.record("create key", actor.admin, "", actor.home, detail=name):
        key = keys.key_file(keys.create(name, rng.choice((ROOT, f"{ROOT}/{actor.home}")), ALL_RIGHTS))
    via, actor.model.publisher = S3("s3", ALL_RIGHTS, actor.s3.gateway, s3_credentials(key)), None
    with actor.record("put policy", via, "", actor.home, grant=grant):
        via.request("PUT", actor.home, "policy=", _policy(actor.home, grant))
    actor.model.publisher = name, via.credentials


def unpublish(actor: Actor) -> None:
    if actor.model.publisher is None:
        raise Skip
    (name, credentials), actor.model.publisher = actor.model.publisher, None
    if actor.rng.random() < 0.5:
        with actor.record("revoke key", actor.admin, "", actor.home, detail=name, grant=Grant()):
            actor.admin.client.keys.revoke(name)
    else:
        via = S3("s3", ALL_RIGHTS, actor.s3.gateway, credentials)
        with actor.record("delete policy", via, "", actor.home, grant=Grant()):
            via.request("DELETE", actor.home, "policy=")


@step(0.7, FEATURE)
def change_policy(actor: Actor) -> None:
    (unpublish if actor.model.publisher and actor.rng.random() < 0.6 else publish)(actor)


# --- requests that a policy may allow


@step(6, FEATURE)
def read_anonymously(actor: Actor) -> None:
    guess = f"{home_of(actor.rng.randrange(ACTORS))}/{actor.rng.choice(NAMES)}"
    read_path(actor, _anonymous(actor), "", actor.pick([guess, guess, *actor.seen[-5:]]))


@step(2, FEATURE)
def list_anonymously(actor: Actor) -> None:
    style = actor.rng.choice(("version 1", "version 2"))
    list_directory(actor, _anonymous(actor), style, home_of(actor.rng.randrange(ACTORS)))


@step(4, FEATURE)
def write_anonymously(actor: Actor) -> None:
    """Put or delete a file of the actor's own home, inside or outside the prefix that its policy may open."""
    path, via = actor.pick([*actor.paths, *filter(_may_be_writable, actor.paths * 3)]), _anonymous(actor)
    if actor.bursting:
        raise Skip
    if path in actor.model.names and actor.rng.random() < 0.3:
        delete_path(actor, path, (via, "trash"))
    else:
        put_path(actor, path, (via, actor.rng.choice(("signed", "signed", "multipart"))))


def _may_be_writable(path: str) -> bool:
    return path.partition("/")[2].startswith(WRITABLE)


def read_all_anonymously(actor: Actor) -> None:
    for path in (f"{home_of(number)}/{name}" for number in range(ACTORS) for name in NAMES):
        with contextlib.suppress(Skip):
            read_path(actor, _anonymous(actor), "", path)


# --- requests that no policy allows


def _expect_refusal(actor: Actor, method: str, path: str, query: str = "") -> None:
    via = _anonymous(actor)
    with actor.record("refusal", via, method, path, detail=query):
        via.expect_refusal(method, path, query)


@step(2, FEATURE)
def read_snapshot_anonymously(actor: Actor) -> None:
    path = snapshot_path(actor)
    _expect_refusal(actor, "GET", path)
    prefix = path.partition("/")[2].rpartition("/")[0]
    _expect_refusal(actor, "GET", actor.home, f"prefix={quote(f'{prefix}/', safe='')}")


@step(1, FEATURE)
def change_anonymously(actor: Actor) -> None:
    requests = [(method, actor.existing_path(), query) for method in ("PUT", "DELETE") for query in ("", "tagging=")]
    requests = [(method, path, query) for method, path, query in requests if query or not _may_be_writable(path)]
    _expect_refusal(actor, *actor.pick([*requests, ("DELETE", actor.home, "policy=")]))


@step(0.5, FEATURE)
def read_upload_anonymously(actor: Actor) -> None:
    via, path, uploads = actor.writing_s3(), f"{actor.home}/unfinished", f"{ROOT}/{actor.home}/{UPLOADS}"
    with actor.record("begin upload", via, "", path):
        upload = via.begin_upload(path)
        via.request("PUT", path, f"partNumber=1&uploadId={upload}")
        stored = [name for name, _ in actor.admin.client.walk(uploads) if upload in name]
    for name in stored:
        _expect_refusal(actor, "GET", name.removeprefix(f"{ROOT}/"))
    _expect_refusal(actor, "GET", actor.home, f"prefix={UPLOADS}%2F")
    _expect_refusal(actor, "GET", actor.home, "uploads=")
    _expect_refusal(actor, "GET", path, f"uploadId={upload}")
    with actor.record("abort upload", via, "", path):
        via.request("DELETE", path, f"uploadId={upload}")
