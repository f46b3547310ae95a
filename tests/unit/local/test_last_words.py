"""Is the reason for a daemon's end found in its log, and no other one?"""

from __future__ import annotations

import pytest

from dfs.local.findings import complaint_in, reason_in, told_together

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
        ([REFUSED, PRINTED, STARTED], ""),  # of an earlier start; this one was killed
        ([REFUSED, SERVING, f'{STAMP} ERROR c1 chunk disk_failed disk=/d reason="it is gone"'], ""),
        (
            ["dfs: chunk: a bug in dfs: KeyError: 'x'; report it", "    | a trace"],
            "a bug in dfs: KeyError: 'x'; report it",
        ),
    ],
)
def test_the_reason_is_what_the_daemon_said_last(lines: list[str], reason: str) -> None:
    assert reason_in(lines) == reason


def test_a_daemon_that_others_leave_out_has_said_why() -> None:
    refused = f'{STAMP} ERROR c1 chunk registration_refused reason="a copied \\"disk\\"" server=ab retry_in_s=5'
    assert complaint_in([SERVING, refused, f"{STAMP} WARNING c1 chunk heartbeat_late reason=slow"]) == 'a copied "disk"'
    assert complaint_in([STARTED, "    | a trace"]) == ""


def test_a_master_that_cannot_join_names_those_to_start_or_to_restart() -> None:
    waits = f'{STAMP} WARNING m4 master master_cannot_join node=m4 silent=m1,m3 empty="" why="all others must answer"'
    assert complaint_in([STARTED, waits]) == (
        "all others must answer. m1, m3 did not: start them, or restart them if cluster.ini has changed since"
    )
    assert complaint_in([STARTED, waits.replace("m1,m3", '""')]) == "all others must answer"


def test_a_complaint_is_over_when_the_others_have_taken_the_daemon_in() -> None:
    refused = f'{STAMP} ERROR c1 chunk registration_refused reason="a copied disk" server=ab retry_in_s=5'
    assert complaint_in([SERVING, refused, f"{STAMP} INFO c1 chunk registered server=ab"]) == ""
    waits = f'{STAMP} WARNING m4 master master_cannot_join node=m4 silent=m1 empty="" why="all others must answer"'
    assert complaint_in([STARTED, waits, f"{STAMP} INFO m4 master raft_member node=m4 term=5"]) == ""
    up, down = (f"{STAMP} INFO m1 master raft_link_{what} peer=m2 address=127.0.0.1:1" for what in ("up", "down"))
    replaced = f'{STAMP} ERROR m1 master raft_refused peer=m2 why="this disk was replaced"'
    assert complaint_in([STARTED, up, replaced, down, up, down]) == "this disk was replaced"
    assert complaint_in([STARTED, up, replaced, down, up]) == ""


def test_who_said_the_same_shares_a_line() -> None:
    assert told_together({"m1": "no room", "c1": "gone", "m2": "no room"}) == ["m1, m2: no room", "c1: gone"]
