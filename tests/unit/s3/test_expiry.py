"""The expiry pass against real masters in this process, whose clock the tests set."""

import itertools
import math
from types import SimpleNamespace

import pytest

from dfs import paths
from dfs.client.core import core_of
from dfs.client.object_metadata import stored_tags
from dfs.client.object_metadata.record import Metadata
from dfs.client.objects import ObjectTree
from dfs.master import cluster_clock
from dfs.net import messages as m
from dfs.net.attributes import XATTRS_SIZE_MAX
from dfs.net.parts import NewAttributes
from dfs.net.stamps import LockMode, version_path
from dfs.rules.upload_names import UPLOADS, upload_name
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.s3 import expiry
from dfs.s3.bucket_settings import BucketSettings, Setting
from dfs.s3.context import Settings
from dfs.s3.metrics import ExpiryCounters
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.lifecycle import DAY_MS, Rule, normalized
from dfs.s3.uploads import Upload, new_upload_id, uploads_in
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.guarantee("Lifecycle rules never delete a young object")
DAYS = "<Expiration><Days>2</Days></Expiration>"
TAGGED = f"<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>{DAYS}"
ABORT = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>2</DaysAfterInitiation></AbortIncompleteMultipartUpload>"
_numbers = itertools.count()


class Calendar:
    """The masters' clock."""

    def __init__(self):
        self.now_ms = (SYSTEM_CLOCK.wall_ms() // DAY_MS + 1) * DAY_MS + DAY_MS // 2
        self.skipped_s = 0.0

    def monotonic(self):
        return SYSTEM_CLOCK.monotonic() + self.skipped_s

    def wall_ms(self):
        return self.now_ms


class World:
    """A root directory of its own with the bucket `b`, and an access key."""

    def __init__(self, cluster, node, calendar):
        self.cluster, self.node, self.calendar, self.name = cluster, node, calendar, f"r{next(_numbers)}"
        self.root, self.counters = f"/{self.name}", ExpiryCounters()
        self.key, self.path = node.keys.create(self.name, self.root, "read,list,write"), f"{self.root}/b"
        self.lead_ms = 1000 * DAY_MS
        node.make_directory(self.path)

    def put(self, *keys, bucket="b"):
        for key in keys:
            self.node.objects(f"{self.root}/{bucket}").put(
                key, b"", attributes=Metadata(0, b"").attributes((("k", "v"),))
            )

    def set_rule(self, markup, bucket="b", key=None):
        rules = f"<LifecycleConfiguration><Rule><Status>Enabled</Status>{markup}</Rule></LifecycleConfiguration>"
        inode = self.node.stat(f"{self.root}/{bucket}").inode
        setting = Setting((key or self.key).key_id, inode, normalized(rules.encode()))
        BucketSettings(self.node, self.root).store(bucket, "lifecycle", setting)

    def keys(self, bucket="b"):
        return [key for key, _ in self.node.objects(f"{self.root}/{bucket}").list_keys(hidden=UPLOADS).objects]

    def wait(self, days):
        self.calendar.now_ms += days * DAY_MS

    def run(self, *, skip_trash=False):
        expiry.Expiry(self.node, Settings(self.root, skip_trash), self.counters).run_once()

    def trash(self):
        return [entry.path for entry in self.node.list_trash() if paths.is_below(entry.path, self.root)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    calendar = Calendar()
    with (
        MemoryCluster(tmp_path_factory.mktemp("expiry"), clock=calendar) as cluster,
        cluster.client() as node,
    ):
        calendar.skipped_s = cluster_clock.ALONE_AFTER_S  # the master now trusts its clock
        yield cluster, node, calendar


@pytest.fixture
def world(shared, monkeypatch):
    """The gateway's clock is years ahead, so it must not decide what has expired."""
    made = World(*shared)
    monkeypatch.setattr(expiry, "time", SimpleNamespace(time=lambda: (made.calendar.now_ms + made.lead_ms) / 1000))
    return made


@pytest.fixture
def after_listing(monkeypatch):
    """Return a function that schedules a step between the listing of the next page and the deletion of its objects."""
    steps, list_keys = [], ObjectTree.list_keys

    def list_and_step(*arguments, **keywords):
        page = list_keys(*arguments, **keywords)
        if steps:
            steps.pop(0)()
        return page

    monkeypatch.setattr(ObjectTree, "list_keys", list_and_step)
    return steps.append


@pytest.mark.parametrize("skip_trash", [False, True])
def test_objects_expire_by_the_cluster_time_and_go_to_the_trash(world, skip_trash):
    world.put("a/old", "a/marker/", "ab")
    world.node.make_directory(f"{world.path}/a/directory")
    world.node.snapshots.create(world.path, "s")
    world.set_rule(f"<Prefix>a/</Prefix>{DAYS}")
    world.wait(2)
    world.put("a/young")
    world.run()
    assert world.counters.objects == 0
    world.wait(1)
    world.run(skip_trash=skip_trash)
    assert world.keys() == ["a/directory/", "a/young", "ab"]
    assert world.trash() == ([] if skip_trash else [f"{world.path}/a/marker", f"{world.path}/a/old"])
    assert world.node.exists(f"{world.path}/.snapshot/s/a/old")
    assert world.counters == ExpiryCounters(2, 0, 0, world.calendar.now_ms)


def _append(world):
    with world.node.appender(f"{world.path}/d/f") as appender:
        appender.append(b"record")


def _undelete(world, name):
    world.node.delete(f"{world.path}/{name}", recursive=True)
    world.node.undelete(f"{world.path}/{name}")


def _swap_directory(world):
    world.node.rename(f"{world.path}/d", f"{world.root}/away")
    world.node.rename(f"{world.root}/older", f"{world.path}/d")
    world.node.touch(f"{world.path}/d/new")
    world.node.delete(f"{world.path}/d/new")


def _exchange(world):
    core_of(world.node).change(lambda call: m.Exchange(call, f"{world.path}/d", f"{world.root}/older"), m.StatReply)


def _restore(world):
    world.node.delete(f"{world.path}/d/f")
    world.node.snapshots.restore(world.path, "s")


CHANGES = {
    "replace": lambda it: it.put("d/f"),
    "put with an old mtime": lambda it: it.node.objects(it.path).put("d/f", b"", attributes=NewAttributes(mtime_us=1)),
    "write in place": lambda it: it.node.truncate(f"{it.path}/d/f", 1),
    "append": _append,
    "rename an older file": lambda it: it.node.rename(f"{it.root}/older/f", f"{it.path}/d/f", overwrite=True),
    "copy an older file": lambda it: it.node.copy(f"{it.root}/older/f", f"{it.path}/d/f", overwrite=True),
    "rename an older directory": _swap_directory,
    "exchange directories": _exchange,
    "undelete": lambda it: _undelete(it, "d/f"),
    "undelete a directory": lambda it: _undelete(it, "d"),
    "restore a snapshot": _restore,
    "tag": lambda it: it.node.setxattr(f"{it.path}/d/f", stored_tags.XATTR, stored_tags.encode_tags((("k", "keep"),))),
}


@pytest.mark.parametrize("is_during_pass", [False, True], ids=["before", "during"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_makes_an_object_young(world, after_listing, change, is_during_pass):
    world.node.make_directory(f"{world.root}/older")
    world.put("f", bucket="older")
    world.put("d/f", "unchanged")
    world.node.snapshots.create(world.path, "s")
    world.set_rule(DAYS)
    world.wait(3)
    if is_during_pass:
        after_listing(lambda: CHANGES[change](world))
    else:
        CHANGES[change](world)
    for days, expected in [(0, ["d/f"]), (2, ["d/f"]), (1, [])]:
        world.wait(days)
        world.run()
        assert world.keys() == expected
    assert world.counters.failures == 0


def test_records_in_an_open_tail_make_an_object_young(world, after_listing):
    world.put("log")
    world.set_rule(DAYS)
    world.wait(3)
    with world.node.appender(f"{world.path}/log") as appender:
        after_listing(lambda: appender.append(b"record"))
        world.run()
    assert (world.keys(), world.counters.failures) == (["log"], 0)


def _swap_bucket(world):
    world.node.rename(world.path, f"{world.root}/away")
    world.node.make_directory(world.path)
    world.node.link(f"{world.root}/away/f", f"{world.path}/f")


INTERRUPTIONS = {
    "remove the rule": lambda it: it.node.removexattr(it.path, m.RULES_XATTR),
    "change the rule": lambda it: it.set_rule(DAYS.replace("2", "30")),
    "revoke the key": lambda it: it.node.keys.revoke(it.name),
    "reduce the grant": lambda it: it.node.keys.grant(it.name, it.root, "list,write"),
    "replace the bucket": _swap_bucket,
}


@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_a_pass_ends_with_the_authority_that_began_it(world, after_listing, interruption):
    world.put("f")
    world.set_rule(TAGGED)
    world.wait(3)
    after_listing(lambda: INTERRUPTIONS[interruption](world))
    world.run()
    assert (world.keys(), world.counters.objects) == (["f"], 0)
    assert world.counters.failures == (interruption in ("revoke the key", "reduce the grant"))


def test_a_failing_bucket_is_reported_and_does_not_stop_the_others(world):
    world.node.make_directory(f"{world.root}/a")
    for bucket in "ab":
        world.put("f", bucket=bucket)
    world.set_rule(DAYS, "a", world.node.keys.create(f"{world.name}-revoked", world.root, "read,list,write"))
    world.set_rule(DAYS)
    world.node.keys.revoke(f"{world.name}-revoked")
    world.run()
    first_ms = world.calendar.now_ms
    world.wait(3)
    world.run()
    assert (world.keys("a"), world.keys()) == (["f"], [])
    assert world.counters == ExpiryCounters(1, 0, 2, first_ms)


def test_a_bucket_without_room_for_its_progress_stalls_the_metric(world):
    world.set_rule(DAYS)
    used = len(m.RULES_XATTR) + len(world.node.getxattr(world.path, m.RULES_XATTR))
    world.node.setxattr(world.path, "user.a", bytes(XATTRS_SIZE_MAX - used - len("user.a")))
    world.counters.last_pass_ms = started_ms = world.calendar.now_ms
    world.wait(3)
    world.run()
    assert world.counters == ExpiryCounters(0, 0, 1, started_ms)


def test_a_pass_continues_after_restarts_and_runs_once_a_day(world, after_listing, monkeypatch):
    monkeypatch.setattr(expiry, "PAGE_SIZE", 2)
    world.put("g", "h")
    world.set_rule(DAYS)
    world.wait(3)
    world.put(*"abcdef")
    for _ in range(3):  # each run handles one page
        after_listing(lambda: None)
        after_listing(lambda: pytest.fail("killed"))
        with pytest.raises(pytest.fail.Exception):
            world.run()
    after_listing(lambda: None)
    after_listing(lambda: pytest.fail("a fifth page was listed"))
    world.run()
    world.run()
    assert world.counters.objects == 2


def test_a_gateway_skips_a_bucket_that_another_has_locked(world):
    world.put("f")
    world.set_rule(DAYS)
    world.wait(3)
    with world.cluster.client() as other, other.lock(world.path):
        world.run()
    assert (world.keys(), world.counters.failures) == (["f"], 0)
    world.run()
    assert world.keys() == []


def test_only_selected_uploads_without_a_recent_part_are_aborted(world):
    base = world.node.keys.create(f"{world.name}-inner", f"{world.path}/a", "append").root
    directories = {}
    for key, root in [("a/idle", world.path), ("a/active", world.path), ("b", world.path), ("a/inner", base)]:
        name = f"{UPLOADS}/{upload_name(key, new_upload_id(0))}/"
        directories[key] = world.node.objects(root).put(name, b"", attributes=Upload(key, (), "", False).attributes())
    world.put("a/object")
    world.set_rule(f"<Prefix>a/</Prefix>{ABORT}")
    world.wait(3)
    world.node.touch(f"{directories['a/active'].path}/00001")
    world.run()
    left = sorted(upload.key for root in (world.path, base) for _, upload in uploads_in(world.node, root))
    assert (left, world.keys(), world.counters.uploads) == (["a/active", "b"], ["a/object"], 2)


def test_nothing_expires_while_the_cluster_time_is_far_ahead_of_the_gateway(world):
    world.put("f")
    world.set_rule(DAYS)
    world.wait(3)
    world.lead_ms = -3 * DAY_MS
    world.run()
    assert (world.keys(), world.counters.failures) == (["f"], 1)


def test_nothing_expires_by_a_jump_of_the_leaders_clock_that_no_other_node_has_confirmed(world, monkeypatch):
    world.put("f")
    world.set_rule(DAYS)
    monkeypatch.setattr(cluster_clock, "ALONE_AFTER_S", math.inf)
    world.wait(3)
    world.run()
    assert (world.keys(), world.counters.failures) == (["f"], 0)


def test_overlapping_prefixes_are_listed_once():
    rules = [*(Rule("", prefix, days=1) for prefix in ("b", "a/x", "a/", "a-")), Rule("", "", upload_days=1)]
    assert expiry.prefixes_to_list(rules) == ["a-", "a/", "b"]


def test_idle_uploads_expire_by_the_cluster_time(world):
    name = f"{UPLOADS}/{upload_name('k', new_upload_id(0))}/"
    world.node.objects(world.path).put(name, b"", attributes=Upload("k", (), "", False).attributes())
    for days, count in [(6, 1), (2, 0)]:
        world.wait(days)
        expiry.expire_idle_uploads(world.node, world.root, 7 * DAY_MS / 1000)
        assert len(list(uploads_in(world.node, world.path))) == count


# --- versions

MARKERS = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"


def noncurrent(days=2, count=None):
    return element("NoncurrentVersionExpiration", fields(NoncurrentDays=days, NewerNoncurrentVersions=count))


@pytest.fixture
def tree(world, monkeypatch):
    """The bucket, with versioning. The versions of a key span several pages."""
    monkeypatch.setattr(expiry, "PAGE_SIZE", 2)
    world.node.versioning.set(world.path, m.VersioningState.ENABLED)
    return world.node.objects(world.path)


def versions_after(world, days):
    """Run the pass of a later day, and return the key of each version, with a minus sign for a delete marker."""
    world.wait(days)
    world.run()
    assert world.counters.failures == 0
    return " ".join("-" * it.stamp.is_marker + it.key for it in world.node.objects(world.path).list_versions().versions)


@pytest.mark.usefixtures("tree")
def test_expiration_adds_one_marker_and_destroys_no_version(world):
    world.put("a", "a", "b")
    world.set_rule(DAYS + noncurrent(7))
    assert versions_after(world, 3) == versions_after(world, 4) == "-a a a -b b"
    assert versions_after(world, 1) == "-a a -b b"
    assert versions_after(world, 3) == ""


def test_an_old_version_ages_from_its_replacement_and_its_marker_goes_last(world, tree):
    world.put("a1", "a2", "b")
    world.wait(10)
    world.put("a1", "a2", "b")
    tree.delete_many(["a2"])
    world.set_rule(f"<Prefix>a</Prefix>{noncurrent()}{MARKERS}")
    assert versions_after(world, 2) == "a1 a1 -a2 a2 a2 b b"
    assert versions_after(world, 1) == "a1 b b"
    assert len(world.trash()) == 4


@pytest.mark.parametrize(
    ("rule", "left"),
    [
        (noncurrent(2, 2), 3),
        (noncurrent(None, 2), 3),
        (noncurrent(0), 6),
        (noncurrent(None, 0), 6),
        (noncurrent() + "<Filter><ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></Filter>", 6),
        (noncurrent() + "<Filter><Tag><Key>k</Key><Value>v</Value></Tag></Filter>", 1),
        (noncurrent() + "<Filter><Tag><Key>k</Key><Value>w</Value></Tag></Filter>", 6),
    ],
)
def test_counts_and_filters_keep_old_versions(world, tree, rule, left):
    for index in range(6):  # the version `null` ends the second page
        world.node.versioning.set(world.path, m.VersioningState.SUSPENDED if index == 2 else m.VersioningState.ENABLED)
        world.put("a", "b")
    before = tree.list_versions().versions
    world.set_rule(rule)
    versions_after(world, 3)
    assert tree.list_versions().versions == before[:left] + before[6 : 6 + left]


@pytest.mark.parametrize("change", ["hold", "tags", "promotion", "promotion and put", "rules"])
def test_a_version_survives_a_change_after_its_listing(world, tree, monkeypatch, change):
    world.node.versioning.set(world.path, enable_locks=True)
    world.put("a", "a")
    page = tree.list_versions()
    new, old = (it.stamp.version_id for it in page.versions)
    world.set_rule(noncurrent())
    world.wait(3)

    def change_and_return_stale_page(*_, **__):
        if change == "hold":
            tree.change_version("a", old, is_held=True)
        elif change == "tags":
            tree.change_version("a", old, xattrs=[(stored_tags.XATTR, None)])
        elif change == "rules":
            world.set_rule(noncurrent(9))
        else:
            tree.delete_versions([m.DeletedVersion(tree.path_of("a"), version_id=new)])
        if change == "promotion and put":
            world.put("a")
        return page

    monkeypatch.setattr(ObjectTree, "list_versions", change_and_return_stale_page)
    world.run()
    assert tree.head(version_path("a", old))
    assert (world.counters.objects, world.counters.failures) == (0, 0)


def test_a_locked_version_in_a_subdirectory_expires_after_its_retention(world):
    world.node.make_directory(path := f"{world.path}/d")
    world.node.versioning.set(path, m.VersioningState.ENABLED, retention=m.DefaultRetention(LockMode.GOVERNANCE, 5))
    world.put("d/a", "d/b")
    world.node.delete(f"{path}/a")
    world.set_rule(noncurrent() + MARKERS)
    assert versions_after(world, 4) == "-d/a d/a d/b"
    assert versions_after(world, 2) == "d/b"
