"""Extracting from a daemon's log why it exited or cannot join the cluster."""

import pytest

from dfs.admin.local.log_reasons import exit_reason_in, group_by_message, join_failure_in

STAMP = "2026-12-18T03:00:00.000Z"
STARTED = f"{STAMP} INFO m1 master master_started address=127.0.0.1:7401"
SERVING = f"{STAMP} INFO c1 chunk serving address=127.0.0.1:7421"
REFUSED = f'{STAMP} ERROR m1 master master_failed code=config reason="cluster.ini lacks \\"m3\\"; add it"'
STOPPED = f'{STAMP} ERROR m1 master raft_stopped node=m1 why="upgrade this master"'
PRINTED = "dfs: master: cluster.ini lacks 'm3'; add it"


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ([], ""),
        ([STARTED], ""),
        ([REFUSED], 'cluster.ini lacks "m3"; add it'),
        ([REFUSED, PRINTED], "cluster.ini lacks 'm3'; add it"),
        ([STARTED, STOPPED], "upgrade this master"),
        ([STOPPED.replace('"upgrade this master"', "worn")], "worn"),
        ([REFUSED, PRINTED, STARTED], ""),  # the reason is from an earlier start; this process was killed
        ([REFUSED, SERVING, f'{STAMP} ERROR c1 chunk disk_failed disk=/d reason="it is gone"'], ""),
        (
            ["dfs: chunk: a bug in dfs: KeyError: 'x'; report it", "    | a trace"],
            "a bug in dfs: KeyError: 'x'; report it",
        ),
    ],
)
def test_exit_reason_comes_from_the_latest_start(lines: list[str], reason: str) -> None:
    assert exit_reason_in(lines) == reason


def test_rejected_daemon_has_a_logged_reason() -> None:
    refused = f'{STAMP} ERROR c1 chunk registration_refused reason="a copied \\"disk\\"" server=ab retry_in_s=5'
    assert (
        join_failure_in([SERVING, refused, f"{STAMP} WARNING c1 chunk heartbeat_late reason=slow"]) == 'a copied "disk"'
    )
    assert join_failure_in([STARTED, "    | a trace"]) == ""


def test_join_failure_names_the_unresponsive_masters() -> None:
    waits = f'{STAMP} WARNING m4 master master_cannot_join node=m4 silent=m1,m3 empty="" why="all others must answer"'
    assert join_failure_in([STARTED, waits]) == (
        "all others must answer. No reply from m1, m3: start them, or restart them if cluster.ini has changed"
    )
    assert join_failure_in([STARTED, waits.replace("m1,m3", '""')]) == "all others must answer"


def test_join_failure_is_cleared_once_the_daemon_joins() -> None:
    refused = f'{STAMP} ERROR c1 chunk registration_refused reason="a copied disk" server=ab retry_in_s=5'
    assert join_failure_in([SERVING, refused, f"{STAMP} INFO c1 chunk registered server=ab"]) == ""
    waits = f'{STAMP} WARNING m4 master master_cannot_join node=m4 silent=m1 empty="" why="all others must answer"'
    assert join_failure_in([STARTED, waits, f"{STAMP} INFO m4 master raft_member node=m4 term=5"]) == ""
    up, down = (f"{STAMP} INFO m1 master raft_link_{what} peer=m2 address=127.0.0.1:1" for what in ("up", "down"))
    replaced = f'{STAMP} ERROR m1 master raft_refused peer=m2 why="this disk was replaced"'
    assert join_failure_in([STARTED, up, replaced, down, up, down]) == "this disk was replaced"
    assert join_failure_in([STARTED, up, replaced, down, up]) == ""


def test_identical_messages_share_a_line() -> None:
    assert group_by_message({"m1": "no room", "c1": "gone", "m2": "no room"}) == ["m1, m2: no room", "c1: gone"]
