"""Tests that several threads can create msgspec decoders for the same struct concurrently.

msgspec before 0.23 crashes the process in that case, so pyproject.toml requires 0.23 and each trial is a subprocess.
"""

import subprocess
import sys

import pytest

TRIAL = """
import os, threading

import msgspec

is_half_known, is_met, is_made = threading.Event(), threading.Event(), threading.Event()


def number() -> type:
    '''Block while msgspec is resolving the annotations of `Part`.'''
    is_half_known.set()
    is_met.wait(1.0)
    return int


class Inner(msgspec.Struct, array_like=True):
    number: "number()"


class Part(msgspec.Struct, array_like=True):
    inner: Inner


class First(msgspec.Struct, array_like=True):
    part: Part


class Second(msgspec.Struct, array_like=True):
    part: Part


def meet(kind: type) -> None:
    decoder = msgspec.msgpack.Decoder(kind)
    found = decoder.decode(msgspec.msgpack.encode(kind(Part(Inner(7)))))
    assert found == kind(Part(Inner(7)))
    is_met.set()
    os.write(1, kind.__name__.encode() + b"\\n")


first = threading.Thread(target=meet, args=(First,))
first.start()
assert is_half_known.wait(20)
{second}
first.join()
"""
IN_ANOTHER_THREAD = """
second = threading.Thread(target=meet, args=(Second,))
second.start()
second.join()
"""
IN_A_FORK = """
if not (child := os.fork()):
    is_met = threading.Event()  # the first thread may have held the old event's lock at the fork
    meet(Second)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""


def trial(second: str) -> subprocess.CompletedProcess[str]:
    """Create decoders for First and Second. The first creation pauses midway for the second, with a timeout."""
    script = TRIAL.format(second=second)
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("second", [IN_ANOTHER_THREAD, IN_A_FORK], ids=["thread", "fork"])
def test_decoders_with_shared_structs_can_be_created_concurrently(second: str) -> None:
    result = trial(second)
    assert result.returncode == 0, result.stderr
    assert sorted(result.stdout.split()) == ["First", "Second"]
