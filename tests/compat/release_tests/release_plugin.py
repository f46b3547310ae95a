"""The pytest plugin with which a release's tests run. It is copied into the extracted release.

It reads the listed lines of each test from `LISTED`, and appends each report to `REPORTS`. A test that fails only at
listed lines is an expected failure. The plugin cannot import `tests`, because that name is the release's package.
"""

import json
import traceback
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest

LISTED = "listed.json"
REPORTS = "reports.jsonl"
TREE = Path(__file__).parent

_deferred: list[BaseException] = []


@contextmanager
def deferred_failure() -> Iterator[None]:
    """Hold back a failed assertion until the end of the test."""
    try:
        yield
    except AssertionError as error:
        _deferred.append(error)


@cache
def listed_lines() -> dict[str, list[int]]:
    return json.loads((TREE / LISTED).read_text(encoding="utf-8"))


def line_of(error: BaseException, item: pytest.Item) -> int:
    """Return the outermost line of the test's module in the traceback of `error`, or 0 if there is none."""
    frames = traceback.walk_tb(error.__traceback__)
    return next((line for frame, line in frames if frame.f_code.co_filename == str(item.path)), 0)


def pytest_configure(config: pytest.Config) -> None:
    """Make `pytest.raises` ignore `match`, because the wording of an error is not promised."""
    raises = pytest.raises

    def raises_in_any_wording(*arguments: Any, match: object = None, **options: Any) -> Any:
        return raises(*arguments, **options)

    pytest.raises = raises_in_any_wording
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    _deferred.clear()
    try:
        yield
    except pytest.skip.Exception:
        if not _deferred:
            raise
    except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 - raised below unless it is listed
        _deferred.append(error)
    listed = [line for name in (item.nodeid, item.nodeid.partition("[")[0]) for line in listed_lines().get(name, [])]
    item.user_properties.append(("failed_lines", sorted({line_of(error, item) for error in _deferred})))
    unlisted = {line_of(error, item): error for error in _deferred if line_of(error, item) not in listed}
    if unlisted:
        pytest.fail("\n".join(describe(error, item) for error in unlisted.values()), pytrace=False)
    if _deferred:
        pytest.xfail("listed")


def describe(error: BaseException, item: pytest.Item) -> str:
    shown = pytest.ExceptionInfo.from_exception(error)
    shown.traceback = shown.traceback.cut(path=item.path)
    return (
        f"not listed: {item.nodeid} {line_of(error, item)}\n{shown.getrepr(style='short', tbfilter=False, chain=False)}"
    )


class Recorder:
    """Records the reports of all workers."""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            outcome = "listed" if hasattr(report, "wasxfail") else report.outcome
            lines = dict(report.user_properties).get("failed_lines", [])
            with (TREE / REPORTS).open("a", encoding="utf-8") as file:
                file.write(json.dumps([report.nodeid, outcome, lines]) + "\n")
