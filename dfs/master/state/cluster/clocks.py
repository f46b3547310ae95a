"""The tables that store the timestamp of the last file change and the offset of the calendar time."""

from typing import Final, Protocol

import msgspec

from dfs.master.state.levels import LEVEL_ATTRIBUTES
from dfs.master.state.table import UNCHANGED, Table, require


class ClockOwner(Protocol):
    """The fields of the state that the two tables use; see `StateParts`."""

    level: int
    clock_ms: int
    clock_offset_ms: int
    now_us: int


class ClockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lowest timestamp that the next file change can get."""

    next_us: int


class Clocks(msgspec.Struct, frozen=True, array_like=True, tag=16):
    rows: list[ClockRow]  # exactly one row; absent before LEVEL_ATTRIBUTES


class CalendarRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far the state clock is ahead of the calendar time (dfs.master.state.handlers.calendar)."""

    offset_ms: int


class CalendarRows(msgspec.Struct, frozen=True, array_like=True, tag=138):
    rows: list[CalendarRow]  # one row after a reset of the cluster time


def _restore_clock(state: ClockOwner, row: ClockRow) -> None:
    state.now_us = row.next_us - 1


def _check_clock(state: ClockOwner) -> None:
    assert state.now_us >= 0, f"the timestamp of the last change, {state.now_us}, is negative"


def _restore_calendar(state: ClockOwner, row: CalendarRow) -> None:
    require(0 < row.offset_ms < state.clock_ms, "invalid offset of the calendar time")
    state.clock_offset_ms = row.offset_ms


def _check_calendar(state: ClockOwner) -> None:
    assert 0 <= state.clock_offset_ms < max(1, state.clock_ms), f"invalid calendar offset {state.clock_offset_ms}"


CLOCK: Final = Table[ClockOwner, ClockRow](
    piece=Clocks,
    export_name="clock",
    export_fields={},
    rows=lambda state: [(16, ClockRow(state.now_us + 1))] if state.level >= LEVEL_ATTRIBUTES else [],
    restore=_restore_clock,
    check_invariants=_check_clock,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

CALENDAR: Final = Table[ClockOwner, CalendarRow](
    piece=CalendarRows,
    export_name="calendar",
    export_fields={},
    rows=lambda state: [(16, CalendarRow(state.clock_offset_ms))] if state.clock_offset_ms else [],
    restore=_restore_calendar,
    check_invariants=_check_calendar,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
