"""A participant of the swarm test stops at its first error, because a mount reports a rejection only once."""

import errno
import json
import os
from functools import partial
from pathlib import Path

import pytest

from tests.support.swarm import protocols


@pytest.mark.parametrize(("protocol", "name"), [("mkdir lock", "job-0"), ("link lock", "own-a")])
def test_a_participant_does_not_write_the_counter_after_a_single_error(tmp_path, monkeypatch, capsys, protocol, name):
    (tmp_path / protocols.COUNTER).write_bytes(b"0")
    unreported = [OSError(errno.EIO, "rejected")]

    def fail_once(call, path, *arguments, **options):
        if unreported and Path(path).name == name:
            raise unreported.pop()
        return call(path, *arguments, **options)

    for call in os.open, os.utime:
        monkeypatch.setattr(os, call.__name__, partial(fail_once, call))
    monkeypatch.setattr(protocols, "_is_stopped", lambda _wait_s: False)
    protocols.Participant(tmp_path, "a", "seed").run(protocol)
    assert (tmp_path / protocols.COUNTER).read_bytes() == b"0"
    assert [json.loads(line)["error"] for line in capsys.readouterr().out.splitlines()] == ["EIO"]
