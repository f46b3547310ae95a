"""`filled` returns its bytes and frees its buffer, whoever still has a view of it."""

import gc

import pytest

from dfs.client.read.readahead import filled


def test_bytes_are_returned_while_a_failed_attempt_has_a_view() -> None:
    kept = []

    def fill(view: memoryview) -> None:
        view[:] = b"data"
        kept.append(view[1:])

    data = filled(4, fill)
    kept[0][:] = b"xxx"
    assert data == b"data"


def test_failed_read_in_a_reference_cycle_is_collected_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    def fill(view: memoryview) -> None:
        cycle = [view[1:]]
        try:
            raise TimeoutError
        except TimeoutError as error:
            cycle.append(error)
            raise

    unraisable = []
    monkeypatch.setattr("sys.unraisablehook", unraisable.append)
    with pytest.raises(TimeoutError):
        filled(4, fill)
    gc.collect()
    assert not unraisable
