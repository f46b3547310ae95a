"""Real programs that read ZIP archives."""

import io
import os
import shutil
import subprocess
import zipfile

import pytest

_EXTRACT = {"unzip": ("unzip", "-q"), "bsdtar": ("bsdtar", "-xpf")}
_VERIFY = {"unzip": "unzip -tq a.zip", "bsdtar": "bsdtar -xOf a.zip", "bsdtar from a pipe": "cat a.zip | bsdtar -xOf -"}
_ENVIRON = {**os.environ, "LC_ALL": "C.UTF-8", "TZ": "Asia/Tokyo"}  # times must not depend on the zone


def extract(program, archive, directory):
    """Extract an archive without a warning, and return the directory that has its entries."""
    if not shutil.which(program):
        pytest.skip(f"needs {program} on PATH; on Debian: apt install unzip libarchive-tools")
    (directory / "a.zip").write_bytes(archive)
    (target := directory / program).mkdir()
    done = subprocess.run([*_EXTRACT[program], "../a.zip"], cwd=target, env=_ENVIRON, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    return target


def installed_readers():
    return {"zipfile", *(name for name in _VERIFY if shutil.which(name.split()[0]))}


def readers_that_accept(archive, directory):
    """Return those of `installed_readers` that read all entries without an error."""
    (directory / "a.zip").write_bytes(archive)
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    accepting = {
        name
        for name, command in _VERIFY.items()
        if not subprocess.call(["/bin/sh", "-c", command], cwd=directory, env=_ENVIRON, **quiet)
    }
    try:
        with zipfile.ZipFile(io.BytesIO(archive)) as opened:
            return accepting | ({"zipfile"} if opened.testzip() is None else set())
    except zipfile.BadZipFile:
        return accepting
