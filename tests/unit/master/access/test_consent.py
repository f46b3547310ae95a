"""With `compliance_consent`, an access key uses compliance mode only for as long as the administrator allows."""

import asyncio

import msgspec
import pytest

from dfs.master.state.levels import LEVEL_VERSIONS
from dfs.master.state.versions.roots import SETTINGS_XATTR, history_of
from dfs.net import messages as m
from dfs.net.stamps import LockMode, VersionLock
from tests.support.in_process.keys import ALL, World, content
from tests.support.in_process.single_master import Master

ENABLED, COMPLIANCE = m.VersioningState.ENABLED, LockMode.COMPLIANCE
ALLOWED, DENIED = ["ok"] * 4, ["access_denied"] * 4


@pytest.fixture
def world(request):
    with World(compliance_consent=getattr(request, "param", True)) as made:
        for root in "/data/a", "/data/b":
            made.admin.put(f"{root}/f")
            made.admin.do(m.SetVersioning, root, ENABLED, enables_locks=True)
        yield made


def attempts(user, days, root="/data/a", mode=COMPLIANCE, skew_ms=0):
    """Return the result of each kind of request that sets a retention."""
    lock = VersionLock(mode, user.world.state.parts.calendar_ms + days * m.DAY_MS + skew_ms)
    return [
        user.code(m.CommitFile, f"{root}/put", *content(), 1, overwrite=True, lock=lock),
        user.code(m.ComposeFile, f"{root}/composed", 2, (), overwrite=True, lock=lock),
        user.code(m.ChangeVersion, f"{root}/f", 2, retention=(mode, lock.until_ms)),
        user.code(m.SetVersioning, root, retention=m.DefaultRetention(mode, days)),
    ]


def test_only_compliance_mode_needs_consent(world):
    key, before = world.key("backup"), world.files()
    assert attempts(key, 1) == DENIED
    assert attempts(key, 0, skew_ms=60_000) == DENIED
    assert world.files() == before
    assert attempts(key, 3650, mode=LockMode.GOVERNANCE) == ALLOWED


@pytest.mark.parametrize("change", [{"enables_locks": True}, {"retention": m.DefaultRetention(LockMode.GOVERNANCE, 1)}])
def test_a_key_enables_locks_only_in_a_directory_without_files(world, change):
    key = world.key("backup")
    key.put("/data/used/f")
    key.do(m.MakeDirectory, "/data/new")
    assert key.code(m.SetVersioning, "/data/used", ENABLED, **change) == "access_denied"
    assert [key.code(m.SetVersioning, it, ENABLED, **change) for it in ("/data/new", "/data/a")] == ["ok", "ok"]


def test_a_key_cannot_enable_locks_for_the_whole_cluster():
    with World(compliance_consent=True) as world:
        assert world.key("all", "/").code(m.SetVersioning, "/", ENABLED, enables_locks=True) == "access_denied"


@pytest.mark.parametrize("world", [False], indirect=True)
def test_a_cluster_without_the_setting_needs_no_consent(world):
    assert attempts(world.key("backup"), 3650) == ALLOWED


def test_the_secret_and_the_govern_right_need_no_consent(world):
    assert attempts(world.admin, 3650) == ALLOWED
    assert attempts(world.key("officer", rights=ALL | m.KeyRights.GOVERN), 3650, "/data/b") == ALLOWED


@pytest.mark.parametrize("consent", [{"allow_compliance_days": 30}, {"retention": m.DefaultRetention(COMPLIANCE, 30)}])
def test_consent_covers_one_directory_and_period(world, consent):
    key = world.key("backup")
    world.admin.do(m.SetVersioning, "/data/a", **consent)
    key.do(m.SetVersioning, "/data/a", keep_count=1)
    assert attempts(key, 30, skew_ms=15 * 60_000) == ALLOWED
    assert attempts(key, 31) == DENIED
    assert attempts(key, 30, "/data/b") == DENIED


def test_a_default_in_governance_mode_is_no_consent(world):
    world.admin.do(m.SetVersioning, "/data/a", retention=m.DefaultRetention(LockMode.GOVERNANCE, 30))
    assert attempts(world.key("backup"), 30) == DENIED


def test_consent_is_given_and_withdrawn_with_the_govern_right(world):
    key, officer = world.key("backup"), world.key("officer", rights=ALL | m.KeyRights.GOVERN)
    assert officer.code(m.SetVersioning, "/data/a", allow_compliance_days=-1) == "invalid_argument"
    for days in 30, 0:
        assert key.code(m.SetVersioning, "/data/a", allow_compliance_days=days) == "access_denied"
        officer.do(m.SetVersioning, "/data/a", allow_compliance_days=days)
    assert attempts(key, 1) == DENIED


def test_consent_is_checked_after_a_concurrent_rename(world):
    key = world.key("backup")
    world.admin.do(m.SetVersioning, "/data/a", allow_compliance_days=30)
    swap = world.admin.build(m.Rename, "/data/a", "/data/c"), world.admin.build(m.Rename, "/data/b", "/data/a")
    lock = key.build(m.SetVersioning, "/data/a", retention=m.DefaultRetention(COMPLIANCE, 30))

    async def together():
        return await asyncio.gather(*map(world.admin.request, swap), key.request(lock))

    assert world.run(together())[-1].code == "access_denied"


def test_feature_level_6_stores_the_settings_as_release_0_6_does():
    master = Master(LEVEL_VERSIONS)
    master.do(m.SetVersioning, "/", ENABLED, allow_compliance_days=0)
    xattrs = history_of(master.state.parts.find("/")).attributes.xattrs
    assert xattrs == ((SETTINGS_XATTR, msgspec.msgpack.encode([1, 0, 0, False, [0, 0, 0]])),)
