"""The steps of the feature "expiry": objects that the gateway deletes by the lifecycle rules of each home.

They stay out of `Model.names`, because they can vanish under any other step. Everyone still reads and lists them.
"""

import contextlib
import math
import time
from collections.abc import Iterator

from tests.differential.mount_worker import data
from tests.support.swarm.actor import Actor, Expiring, File, Skip, expect
from tests.support.swarm.configuration import EXPIRING, ROOT, TAGGED
from tests.support.swarm.console import Console
from tests.support.swarm.history import ABSENT, Error
from tests.support.swarm.interfaces import S3, Failure, Mounted
from tests.support.swarm.patches import DAY_S
from tests.support.swarm.steps import step

FEATURE = "expiry"
DAYS = 1
AGE_S = DAYS * DAY_S  # no younger object may expire
OBJECTS_MAX = 3  # that an actor keeps replacing
ABANDONED = "abandoned"  # the key of the uploads that expire
_RULES = (  # the last two match every object, and must delete none
    ("Enabled", f"<Prefix>{EXPIRING}</Prefix>", f"<Expiration><Days>{DAYS}</Days></Expiration>"),
    ("Enabled", "<Tag><Key>expires</Key><Value>yes</Value></Tag>", f"<Expiration><Days>{DAYS}</Days></Expiration>"),
    (
        "Enabled",
        f"<Prefix>{ABANDONED}</Prefix>",
        "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>",
    ),
    ("Enabled", "", "<Expiration><Days>30000</Days></Expiration>"),
    ("Disabled", "", "<Expiration><Days>1</Days></Expiration>"),
)


def set_rules(via: S3, bucket: str) -> None:
    rules = "".join(
        f"<Rule><ID>{number}</ID><Status>{status}</Status><Filter>{selection}</Filter>{action}</Rule>"
        for number, (status, selection, action) in enumerate(_RULES)
    )
    via.request("PUT", bucket, "lifecycle=", f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>".encode())


def _new_path(actor: Actor, prefix: str) -> str:
    return f"{actor.home}/{prefix}{next(actor.numbers)}"


@contextlib.contextmanager
def _storing(actor: Actor, path: str, file: File, age_s: float) -> Iterator[float]:
    """Yield the time from which the file may expire. After a failure, the actor does not change the path again."""
    model, expires_s = actor.model, time.monotonic() + age_s
    model.expiring.pop(path, None)
    model.earliest_expiry[path, len(file.content)] = time.time() + age_s
    yield expires_s
    model.expiring[path] = Expiring(file, expires_s)


def _put(actor: Actor, path: str) -> None:
    rng, size = actor.rng, actor.size()
    while (path, size) in actor.model.earliest_expiry:  # the size identifies a version in the trash
        size += 1
    number, old = next(actor.numbers), actor.model.expiring.get(path)  # an overwrite keeps the inode
    file, is_tagged = File(old.file.id if old else number, data(size, next(actor.numbers))), f"/{TAGGED}" in path
    if is_tagged:
        via, style = actor.writing_s3(), rng.choice(("expires=yes", "expires=yes", "expires=no", "other=yes"))
    else:
        unable = Mounted | Console  # they need to know whether the file exists
        via = actor.pick([one for one in actor.interfaces if "write" in one.rights and not isinstance(one, unable)])
        style = rng.choice([style for style in via.styles("put") if style != "sync"])
        via, style = rng.choice(((via, style), (via, style), (actor.admin, "old mtime")))
    effect = {"names": {path: file.id}, "contents": [(file.id, file.content)], "commits": (file.id,)}
    with (
        _storing(actor, path, file, math.inf if is_tagged and style != "expires=yes" else AGE_S) as expires_s,
        actor.record("put expiring", via, style, path, expires_s=expires_s, **effect),
    ):
        if is_tagged:
            via.request("PUT", path, body=file.content, x_amz_tagging=style)
        elif style == "old mtime":
            via.client.put(file.content, f"{ROOT}/{path}", overwrite=True, mtime_ms=1)
        else:
            via.put(style, path, file.content, exists=True)


@step(8, FEATURE)
def put_expiring(actor: Actor) -> None:
    paths = list(actor.model.expiring)
    is_new = len(paths) < OBJECTS_MAX
    _put(actor, _new_path(actor, actor.rng.choice((EXPIRING, TAGGED))) if is_new else actor.pick(paths))


@step(12, FEATURE)
def save_from_expiry(actor: Actor) -> None:
    """Replace an object or remove its tag at about the time at which the gateway deletes it."""
    now_s = time.monotonic()
    path = actor.pick([path for path, one in actor.model.expiring.items() if 0.5 < (now_s - one.expires_s) / DAY_S < 2])
    if f"/{TAGGED}" not in path or actor.rng.random() < 0.5:
        _put(actor, path)
        return
    via, file = actor.writing_s3(), actor.model.expiring.pop(path).file
    with actor.record("untag", via, "", path, names={path: file.id}):
        via.request("DELETE", path, "tagging=")
    actor.model.earliest_expiry[path, len(file.content)] = math.inf


@step(1, FEATURE)
def move_to_expiring(actor: Actor) -> None:
    """Rename a file, however old, to a key that expires. Its age counts from the rename."""
    model, source, target = actor.model, actor.existing_path(), _new_path(actor, EXPIRING)
    file, (via, style) = model.names[source], actor.interface("rename", "write")
    if len(model.paths_of(file)) > 1 or any(one.file is file for one in model.descriptors):
        raise Skip
    actor.commit(file)
    actor.prepare(via, source)
    names = {source: None, target: file}
    with (
        _storing(actor, target, file, AGE_S) as expires_s,
        actor.change("rename", via, style, source, "write", names=names, expires_s=expires_s),
    ):
        via.rename(style, source, target)
    del model.names[target]


@step(0.5, FEATURE)
def abandon_upload(actor: Actor) -> None:
    via, path = actor.writing_s3(), f"{actor.home}/{ABANDONED}"
    with actor.record("abandon upload", via, "", path):
        via.begin_upload(path)


@step(0.5, FEATURE)
def check_trash(actor: Actor) -> None:
    """Each object that has expired is in the trash, with the time of its deletion."""
    prefixes = tuple(f"{ROOT}/{actor.home}/{prefix}" for prefix in (EXPIRING, TAGGED))
    with actor.record("check trash", actor.admin, "", actor.home):
        for entry in [entry for entry in actor.admin.client.list_trash() if entry.path.startswith(prefixes)]:
            path = entry.path.removeprefix(f"{ROOT}/")
            early_s = actor.model.earliest_expiry.get((path, entry.size), math.inf) - entry.deleted_ms / 1000
            if early_s > 0:
                problem = f"{early_s:.3f} s too early" if early_s < math.inf else "although no rule matches it"
                raise Failure(Error.WRONG, f"{path} with {entry.size} bytes expired {problem}")


def await_expiry(actor: Actor) -> None:
    """Wait until the objects and uploads that match a rule are gone."""
    due = [path for path, one in actor.model.expiring.items() if one.expires_s < math.inf]

    def remaining() -> set[str]:
        found = {path for path in due if actor.admin.client.exists(f"{ROOT}/{path}")}
        with contextlib.suppress(Skip):
            found |= {key for key in actor.writing_s3().uploads(actor.home) if key == ABANDONED}
        return found

    with actor.record("await expiry", actor.admin, "", actor.home, names=dict.fromkeys(due, ABSENT)):
        expect(remaining, set)
    check_trash(actor)
