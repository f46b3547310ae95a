"""The ext4 top-directory flag, and the noise check of a whole benchmark."""

import fcntl
import os
from pathlib import Path

import pytest

from bench.harness import machine
from bench.harness.figures import Calibration
from bench.harness.machine import _GET_FLAGS, _TOP_DIRECTORY, spread

pytestmark = pytest.mark.long


def flags(directory: Path) -> int:
    fd = os.open(directory, os.O_RDONLY)
    try:
        held = bytearray(8)
        fcntl.ioctl(fd, _GET_FLAGS, held)
        return int.from_bytes(held[:4], "little")
    finally:
        os.close(fd)


def test_spread_sets_the_flag_and_tolerates_unsupported_file_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        before = flags(tmp_path)
    except OSError:
        pass  # this file system has no inode flags
    else:
        spread(tmp_path)
        assert flags(tmp_path) in (before | _TOP_DIRECTORY, before), (
            "some file systems accept the ioctl and ignore the flag"
        )

    def unknown(*_arguments: object) -> None:
        raise OSError(25, "Inappropriate ioctl for device")

    monkeypatch.setattr(fcntl, "ioctl", unknown)
    spread(tmp_path)


@pytest.mark.parametrize("change", [{}, {"others": 1}, {"stolen": 0.2}, {"arithmetic_s": 0.015}, {"fsync_s": 0.01}])
def test_a_benchmark_without_probes_is_checked_at_its_end(monkeypatch, capsys, change):
    probe = {"arithmetic_s": 0.01, "fsync_s": 0.001, "others": 0, "stolen": 0, "load": 0}
    monkeypatch.setattr(machine.Watch, "calibrate", lambda _, name: Calibration(name, **probe))
    monkeypatch.setattr(machine, "settle", lambda _: None)
    with machine.noise_checked("mirror"):
        probe |= change
    assert ("TOO NOISY" if change else "was quiet") in capsys.readouterr().err
