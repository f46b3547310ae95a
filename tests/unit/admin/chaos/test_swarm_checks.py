"""Each check of the swarm test accepts a correct history and rejects a wrong one."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs.admin.chaos.verdict import ExecutedFault, RunLog
from tests.support.swarm import checks, history, patches, protocols, seeds
from tests.support.swarm.actor import expect
from tests.support.swarm.checks import AGREEMENT, BYTES, ERRORS, LISTINGS, LOCKS, POLICIES, Violation
from tests.support.swarm.configuration import (
    AMPLE_QUOTA_SIZE,
    COUNTER,
    EVENTS,
    FEATURES,
    INTERFACES,
    LOGS,
    MOUNT_FAULTS,
    MOUNT_OPTIONS,
    NODE_FAULTS,
    S3_FEATURES,
    SERVER_FAULTS,
    VERSIONING,
    Configuration,
    MountSetup,
    draw,
)
from tests.support.swarm.history import ABSENT, ANONYMOUS, EVENT, Error, Grant, Operation, log_record
from tests.support.swarm.interfaces import Failure
from tests.support.swarm.known_failures import KnownFailure
from tests.support.swarm.report import summarize
from tests.support.swarm.steps import STEPS

PATH = "home0/a"


def at(begun_s, name, via="library", path=PATH, lasts_s=0.5, **fields):
    return Operation(name=name, via=via, path=path, begun_s=begun_s, ended_s=begun_s + lasts_s, **{"actor": 0} | fields)


def put(begun_s, content, via="library", **fields):
    return at(begun_s, "put", via, contents=[(1, content)], **{"commits": (1,)} | fields)


CREATED = put(1, b"first draft", names={PATH: 1})


def broken(*operations, faults=(), **configuration):
    configuration.setdefault("mounts", {"mount1": MountSetup(), "mount2": MountSetup(("nocto",))})
    found = checks.check_history(operations, Configuration(**configuration), RunLog(0.0, list(faults)))
    return [violation.check for violation in found]


@pytest.mark.parametrize(
    ("content", "expected"), [(b"final", []), (b"first draft", [BYTES]), (b"final draft", [BYTES]), (b"", [BYTES])]
)
@pytest.mark.parametrize("via", ["s3", "mount1"])
def test_read_has_the_last_committed_content(via, content, expected):
    assert broken(CREATED, put(2, b"final"), at(3, "read", via, content=content)) == expected


@pytest.mark.parametrize(
    ("via", "lasts_s", "expected"), [("library", 0.5, [BYTES]), ("library", 6, []), ("mount1", 0.5, [])]
)
def test_another_client_sees_an_empty_file_after_o_trunc_only_if_the_put_is_slow(via, lasts_s, expected):
    contents = [(1, b""), (1, b"final")]
    rewrite = at(2, "put", "mount1", lasts_s=lasts_s, contents=contents, commits=(1,), truncates=True)
    assert broken(CREATED, rewrite, at(2.1, "read", via, content=b"")) == expected


@pytest.mark.parametrize(
    ("second", "counter", "expected"),
    [
        ({}, b"2", ""),
        ({"begun_s": 1.5}, b"2", "held twice"),
        ({"job": 0}, b"2", "ran twice"),
        ({"value": "0"}, b"2", "update was missed"),
        ({}, b"1", "the counter is"),
        ({"job": 2}, b"2", "marker is lost"),
    ],
)
def test_the_turns_of_a_lock_exclude_each_other(second, counter, expected):
    turns = [{"begun_s": 1 + 2 * n, "ended_s": 2 + 2 * n, "value": str(n), "job": n, "is_done": True} for n in (0, 1)]
    files = {"counter": counter, "job-0": b"", "job-1": b""}
    found = list(protocols.violations("mkdir lock", [turns[0], turns[1] | second], files))
    assert [expected in text for text in found] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("via", "content", "expected"),
    [
        ("library", b"first draft", []),
        ("library", b"final", []),
        ("library", b"final draft", [BYTES]),
        ("mount1", b"final draft", []),
        ("mount1", b"final craft", [BYTES]),
        ("mount1", b"fin", [BYTES]),
    ],
)
def test_only_a_mount_may_mix_overlapping_versions(via, content, expected):
    assert broken(CREATED, put(2, b"final"), at(2.2, "read", via, content=content)) == expected


def test_dirty_data_is_required_on_its_own_mount_and_after_its_commit():
    dirty, synced = put(2, b"final", "mount1", commits=()), at(3, "fsync", "mount1", commits=(1,))
    assert not broken(CREATED, dirty, at(4, "read", "mount2", content=b"first draft"))
    assert broken(CREATED, dirty, at(4, "read", "mount1", content=b"first draft")) == [BYTES]
    assert broken(CREATED, dirty, synced, at(4, "read", "mount2", content=b"first draft")) == [BYTES]


def test_failed_write_is_visible_only_if_its_outcome_is_unknown():
    def results(**fields):
        failed = put(2, b"final", error=Error.QUOTA, **fields)
        return [broken(CREATED, failed, at(3, "read", content=one), quota_size=1) for one in (b"first draft", b"final")]

    assert results() == [[], []]
    assert results(had_no_effect=True) == [[], [BYTES]]


def test_descriptor_stays_on_its_file():
    replaced = at(2, "put", names={PATH: 2}, contents=[(2, b"other")], commits=(2,))
    assert not broken(CREATED, replaced, at(3, "pread", "mount1", file=1, content=b"first draft"))
    assert broken(CREATED, replaced, at(3, "pread", "mount1", file=1, content=b"other")) == [BYTES]


ONE, TWO = log_record(1, 10), log_record(2, 10)
APPENDS = [at(n, "append record", path=LOGS[0], record=one, is_committed=True) for n, one in enumerate((ONE, TWO), 1)]


@pytest.mark.parametrize("content", [ONE, ONE + TWO + TWO, ONE + TWO + ONE[:5], ONE + TWO + log_record(3, 10)])
def test_log_has_each_record_once(content):
    assert not broken(*APPENDS, at(3, "read", "mount1", LOGS[0], content=ONE + TWO))
    assert broken(*APPENDS, at(3, "read", "mount1", LOGS[0], content=content)) == [BYTES]


def test_log_keeps_its_order():
    reads = [at(3, "read", path=LOGS[0], content=ONE + TWO), at(4, "read", path=LOGS[0], content=TWO + ONE)]
    assert broken(*APPENDS, *reads) == [BYTES]


@pytest.mark.parametrize(("entries", "expected"), [("a", []), ("", [LISTINGS]), ("aa", [LISTINGS]), ("ab", [LISTINGS])])
@pytest.mark.parametrize("via", ["cli", "mount1"])
def test_listing_has_exactly_the_permanent_entries(via, entries, expected):
    populated = at(0, "populate", "admin", names={PATH: 1}, actor=-1)
    assert broken(populated, at(3, "list", via, "home0", entries=tuple(entries))) == expected


def test_listing_may_omit_an_entry_that_changes_meanwhile_or_that_a_nocto_mount_has_not_seen():
    assert not broken(CREATED, at(2, "list", path="home0", entries=()), at(2.2, "delete", names={PATH: ABSENT}))
    assert broken(CREATED, at(2, "list", "mount1", "home0", entries=())) == [LISTINGS]
    assert not broken(CREATED, at(2, "list", "mount2", "home0", entries=()))
    assert broken(put(1, b"", "mount2", names={PATH: 1}), at(2, "list", "mount2", "home0", entries=())) == [LISTINGS]


def test_lock_holders_take_turns_and_see_each_other():
    def update(begun_s, content, record):
        return at(begun_s, "update", path=COUNTER, content=content, record=record, held_s=(begun_s, begun_s + 0.5))

    first = update(1, b"0", b"1")
    assert not broken(first, update(2, b"1", b"2"), at(3, "read", path=COUNTER, content=b"2", actor=-1))
    assert broken(first, update(1.2, b"1", b"2")) == [LOCKS]
    assert broken(first, update(2, b"0", b"2")) == [LOCKS]
    assert broken(first, at(3, "read", path=COUNTER, content=b"0", actor=-1)) == [BYTES]


@pytest.mark.parametrize("error", [error for error in Error if error not in (Error.NONE, Error.WRONG)])
def test_error_without_a_cause_is_a_violation(error):
    assert broken(CREATED, at(2, "read", error=error)) == [ERRORS]


def test_errors_are_excused_only_by_their_own_causes():
    assert not broken(at(2, "read", error=Error.MISSING))
    assert not broken(CREATED, at(2, "read", error=Error.DENIED, is_permitted=False))
    assert broken(CREATED, put(2, b"", is_permitted=False)) == [ERRORS]
    assert not broken(CREATED, put(2, b""), at(2.2, "read", error=Error.CONFLICT))
    assert broken(put(2, b"", error=Error.QUOTA), quota_size=AMPLE_QUOTA_SIZE) == [ERRORS]
    timeout, killed = at(2, "read", error=Error.UNAVAILABLE), [ExecutedFault("kill-leader", ("m1",), 1, 3, 4)]
    assert not broken(timeout, faults=killed, masters=1)
    assert broken(timeout, faults=killed, masters=3) == [ERRORS]


def test_interfaces_that_keep_differing_are_a_violation():
    expect(lambda: {"a"}, lambda: {"a"}, 0)
    with pytest.raises(Failure, match=r"expected \['b'\], found \[\]") as raised:
        expect(lambda: {"a"}, lambda: {"a", "b"}, 0)
    assert broken(at(1, "compare", error=raised.value.error)) == [AGREEMENT]


def test_space_that_is_left_is_reported():
    def status(replicas, **counts):
        space = dict.fromkeys((*checks.SPACE_COUNTS, "unclaimed_count"), 0) | counts
        servers = [SimpleNamespace(chunk_count=replicas)]
        return SimpleNamespace(space=SimpleNamespace(**space), servers=servers, stray_count=1)

    assert not checks.space_violations(status(1, unclaimed_count=1))
    assert not checks.space_violations(status(1), keeps_strays=True)
    assert checks.space_violations(status(1))
    assert checks.space_violations(status(0, unlinked_count=1))
    assert not checks.quota_violations(10, 10)
    assert checks.quota_violations(11, 10)


def test_traceback_in_a_log_is_reported():
    text = 'INFO ready\nTraceback (most recent call last):\n  File "a.py", line 1\nKeyError: 1\nINFO next\n'
    assert not checks.crash_violations("m1.log", "INFO ready\n")
    assert checks.crash_violations("m1.log", text)[0].text.endswith("KeyError: 1")


def test_failure_shows_its_seed_configuration_and_operations(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("tests.support.swarm.known_failures.KNOWN_FAILURES", [KnownFailure("slow", "s3 read", "503")])
    known, other_text, other_kind = at(2, "read", "s3"), at(3, "read", "s3"), at(4, "read", "cli")
    violations = [Violation(ERRORS, "503", known), Violation(ERRORS, "500", other_text)]
    violations += [Violation(ERRORS, "503", other_kind)]
    result = summarize([CREATED, known, other_text, other_kind], violations, RunLog(0.0), tmp_path)
    assert (result.known, len(result.failures)) == ({"slow": 1}, 2)
    text = seeds.describe_failure(draw(7, can_mount=True), result, tmp_path)
    assert all(part in text for part in ("--seed 7", "interfaces: ", "library put home0/a", "s3 read: 500"))


COPIED, RESTORED = at(2, "backup", EVENT, path=""), at(5, "restore", EVENT, path="")


@pytest.mark.parametrize(("content", "expected"), [(b"first draft", []), (b"lost", [BYTES])])
def test_restore_undoes_the_changes_since_the_copy(content, expected):
    before = CREATED, COPIED, put(3, b"lost"), at(4, "read", content=b"lost")
    assert broken(*before, RESTORED, at(6, "read", content=content)) == expected
    again = put(6, b"lost"), at(7, "restore", EVENT, path="")
    assert broken(*before, RESTORED, *again, at(8, "read", content=content)) == expected


def test_operations_that_a_restore_undoes_are_checked_too():
    assert broken(CREATED, at(1.6, "read", lasts_s=0.1, content=b""), COPIED, RESTORED) == [BYTES]
    assert broken(CREATED, COPIED, put(3, b"lost"), at(4, "read", content=b"first draft"), RESTORED) == [BYTES]


@pytest.mark.parametrize(("numbers", "expected"), [((1,), []), ((1, 2), []), ((2,), [BYTES])])
def test_restored_log_needs_only_the_records_before_the_copy(numbers, expected):
    first, second = (at(2 * n - 1, "append", path=LOGS[0], record=log_record(n, 5), is_committed=True) for n in (1, 2))
    read = at(6, "read", path=LOGS[0], content=b"".join(log_record(number, 5) for number in numbers))
    assert broken(first, COPIED, second, RESTORED, read) == expected


def test_history_keeps_an_operation_that_never_returned(tmp_path: Path):
    pending = at(2, "read", error=Error.PENDING)
    entries = [at(1, "read", error=Error.PENDING), at(1, "read"), pending, at(2, "read")]
    (tmp_path / "actor0.history").write_bytes(b"".join(map(history.encode, entries))[:-1])
    assert history.load(tmp_path) == [at(1, "read"), pending]


def test_seeds_draw_every_choice_and_also_omit_it():
    def choices(one):
        options = [option for mount in one.mounts.values() for option in mount.options]
        return {*one.interfaces, *one.features, *one.faults, *one.events, *one.thresholds, *options}

    drawn = [choices(draw(seed, can_mount=True)) for seed in range(100)]
    thresholds = map(" ".join, patches.THRESHOLDS)
    disturbances = *NODE_FAULTS, *MOUNT_FAULTS, *SERVER_FAULTS, *EVENTS
    features = *FEATURES, *S3_FEATURES, VERSIONING
    assert set.union(*drawn) == {*INTERFACES, *features, *disturbances, *MOUNT_OPTIONS, *thresholds}
    assert not set.intersection(*drawn)
    assert {step.feature for step in STEPS} <= {"", *FEATURES, *S3_FEATURES}
    assert not any(draw(seed, can_mount=False).mounts for seed in range(10))


def test_thresholds_shrink_in_other_processes(tmp_path: Path):
    thresholds = {" ".join(key): values[0] for key, values in patches.THRESHOLDS.items()}
    environ = patches.environment(tmp_path, thresholds, (0.1, 0.1), tmp_path / "flag")
    program = "import dfs.master.daemon, dfs.net.messages as m; print(m.LIST_LIMIT_MAX)"
    done = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == (f"{thresholds['dfs.net LIST_LIMIT_MAX']}{os.linesep}", "")


def test_threshold_that_no_longer_exists_is_an_error(tmp_path: Path):
    with pytest.raises(LookupError, match="GONE_MAX"):
        patches.environment(tmp_path, {"dfs.mount GONE_MAX": 1}, (0, 0), tmp_path / "flag")


PUBLIC, LISTED = Grant(("a",)), Grant(("",), may_list=True)


def policy(begun_s, grant, **fields):
    return at(begun_s, "put policy", "s3", "home0", grant=grant, **fields)


def anonymous_results(*history, begun_s):
    """Return the violations of a read that succeeds, and of one that is denied."""
    outcomes = {"content": b"first draft"}, {"error": Error.DENIED}
    return [broken(CREATED, *history, at(begun_s, "read", ANONYMOUS, **outcome)) for outcome in outcomes]


def test_anonymous_read_follows_the_policy_within_two_seconds():
    allowed, denied, either = [[], [POLICIES]], [[POLICIES], []], [[], []]
    assert anonymous_results(begun_s=5) == denied
    assert anonymous_results(policy(2, PUBLIC), begun_s=5) == allowed
    assert anonymous_results(policy(2, Grant(("b",), may_list=True)), begun_s=5) == denied
    assert anonymous_results(policy(2, PUBLIC), policy(5, Grant()), begun_s=7) == either
    assert anonymous_results(policy(2, PUBLIC), policy(5, Grant()), begun_s=8) == denied
    assert anonymous_results(policy(1.6, PUBLIC), COPIED, RESTORED, begun_s=8) == denied


def test_listing_and_missing_keys_need_their_grants():
    listing, missing = at(5, "list", ANONYMOUS, "home0", entries=()), at(5, "read", ANONYMOUS, error=Error.MISSING)
    assert not broken(policy(2, LISTED), listing, missing)
    assert broken(policy(2, PUBLIC), listing) == [POLICIES]
    assert broken(missing) == [POLICIES]
    assert not broken(policy(2, PUBLIC), at(5, "read", ANONYMOUS, error=Error.DENIED))
    assert broken(policy(2, LISTED), at(5, "read", ANONYMOUS, error=Error.DENIED)) == [POLICIES]


def test_object_may_vanish_only_when_its_latest_version_is_old():
    first, second = (put(begun_s, b"", names={PATH: 1}, expires_s=begun_s + 2) for begun_s in (1, 3))
    assert broken(first, at(2, "read", error=Error.MISSING)) == [ERRORS]
    assert broken(first, at(2, "list", path="home0", entries=())) == [LISTINGS]
    assert not broken(first, at(4, "read", error=Error.MISSING))
    assert broken(first, second, at(4, "read", error=Error.MISSING)) == [ERRORS]
