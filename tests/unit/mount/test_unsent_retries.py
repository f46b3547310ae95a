"""How long the changes of an unmounted mount are retried after a signal."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dfs.mount.unsent import retries as unsent


@pytest.mark.parametrize(
    ("is_saved", "refused_s", "expected"),
    [(True, 15, (0, False)), (False, 15, (0, True)), (False, 25, (1, False))],
)
def test_only_changes_that_are_not_on_disk_delay_a_shutdown(monkeypatch, is_saved, refused_s, expected):
    now_s, is_stored = 0, False

    def wait(_signals, seconds):
        nonlocal now_s
        now_s += seconds

    def attempt(_retries):
        nonlocal is_stored
        is_stored = now_s >= refused_s
        return int(not is_stored)

    monkeypatch.setattr(unsent, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(unsent, "signal", SimpleNamespace(sigtimedwait=wait))
    monkeypatch.setattr(unsent._Retries, "_attempt", attempt)
    monkeypatch.setattr(unsent._Retries, "_save", lambda _: is_saved)
    assert (unsent._Retries(Mock(), Mock(is_ending=True), None).run(), is_stored) == expected


@pytest.mark.parametrize(("has_state", "is_outdated", "status"), [(True, False, 0), (True, True, 1), (False, False, 1)])
def test_a_current_state_on_a_read_only_disk_is_not_reported_as_lost(monkeypatch, has_state, is_outdated, status):
    saved = Mock(has_state=has_state, is_outdated=is_outdated, is_removed=False, write=Mock(side_effect=OSError))
    monkeypatch.setattr(unsent, "STOP_S", 0)
    monkeypatch.setattr(unsent._Retries, "_attempt", lambda _: 1)
    assert unsent._Retries(Mock(), Mock(is_ending=True), saved).run() == status


def test_a_state_whose_first_sync_has_failed_is_not_saved(monkeypatch):
    saved = Mock(has_state=True, is_outdated=False, write=Mock(side_effect=OSError))
    monkeypatch.setattr(unsent.SavedState, "create", lambda: saved)
    assert not unsent._Retries(Mock(), Mock(), None)._save()
