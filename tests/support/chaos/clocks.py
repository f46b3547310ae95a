"""Give each node of a test cluster its own wall clock, which can be stepped while the node runs.

An LD_PRELOAD library adds an offset, read from a memory-mapped file, to the wall clock. The monotonic clock is not
affected, as it never jumps on a real system. Requires a C compiler and glibc.
"""

import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from dfs.errors import DfsError

COMPILE_TIMEOUT_S = 60.0
DAY_S = 86_400.0
VARIABLE = "DFS_TEST_CLOCK"
_OFFSET = struct.Struct("=q")  # nanoseconds
_PROGRAM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SLICE 230000000LL /* nanoseconds after which a wait notices a step */

static const long long none = 0;
static const volatile long long *offset = &none;
static int (*real)(clockid_t, struct timespec *);

__attribute__((constructor)) static void begin(void) {
    real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("DFS_TEST_CLOCK");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    void *page = mmap(0, sizeof *offset, PROT_READ, MAP_SHARED, fd, 0);
    if (page != MAP_FAILED) offset = page;
    close(fd);
}

int clock_gettime(clockid_t clock, struct timespec *at) {
    if (!real) begin();
    int failed = real(clock, at);
    if (failed || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return failed;
    long long moment = at->tv_sec * 1000000000LL + at->tv_nsec + *offset;
    at->tv_sec = moment / 1000000000LL;
    at->tv_nsec = moment % 1000000000LL;
    return 0;
}

int gettimeofday(struct timeval *restrict at, void *restrict zone) {
    struct timespec moment;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &moment);
    at->tv_sec = moment.tv_sec;
    at->tv_usec = moment.tv_nsec / 1000;
    return 0;
}

/* Some builds of Python time their locks with this call. It ends when the wall clock reaches `until`. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict until) {
    for (;;) {
        struct timespec now, end;
        clock_gettime(CLOCK_REALTIME, &now);
        long long left = until->tv_sec - now.tv_sec > 1 ? 1000000000LL
            : (until->tv_sec - now.tv_sec) * 1000000000LL + until->tv_nsec - now.tv_nsec;
        real(CLOCK_MONOTONIC, &end);
        long long moment = end.tv_sec * 1000000000LL + end.tv_nsec + (left < 0 ? 0 : left < SLICE ? left : SLICE);
        end.tv_sec = moment / 1000000000LL;
        end.tv_nsec = moment % 1000000000LL;
        int failed = sem_clockwait(semaphore, CLOCK_MONOTONIC, &end);
        if (!failed || errno != ETIMEDOUT || left <= 0) return failed;
    }
}

time_t time(time_t *at) {
    struct timespec moment;
    clock_gettime(CLOCK_REALTIME, &moment);
    if (at) *at = moment.tv_sec;
    return moment.tv_sec;
}
"""


@cache
def is_possible() -> bool:
    """Return whether the wall clock of a Python process can be shifted on this machine."""
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as directory:
        try:
            clocks = Clocks(Path(directory), ["probe"])
            clocks.set("probe", DAY_S)
            words = [*clocks.launcher("probe"), sys.executable, "-c", "import time; print(time.time())"]
            done = subprocess.run(words, capture_output=True, text=True, timeout=COMPILE_TIMEOUT_S, check=True)
        except DfsError, OSError, subprocess.SubprocessError:
            return False
        return float(done.stdout) - time.time() > DAY_S / 2


def build_library(library: Path, program: str) -> Path:
    """Compile a C program into a shared library, and return its path."""
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise DfsError(f"no C compiler (cc) found to build {library.name}")
    source = library.with_suffix(".c")
    source.write_text(program, encoding="ascii")
    done = subprocess.run(
        [compiler, "-O1", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"],
        capture_output=True,
        text=True,
        timeout=COMPILE_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise DfsError(f"cannot compile {library.name}: {done.stderr.strip()}")
    return library


class Clocks:
    """The clock offsets of `names`, initially zero, stored in `directory`. Raises `DfsError` without a C compiler."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        self._directory = directory
        self._library = build_library(directory / "wall_clock.so", _PROGRAM)
        for name in names:
            self.set(name, 0.0)

    def launcher(self, name: str) -> tuple[str, ...]:
        """Return the command prefix that runs a process with the node's clock."""
        return ("/usr/bin/env", f"LD_PRELOAD={self._library}", f"{VARIABLE}={self._directory / name}")

    def set(self, name: str, offset_s: float) -> None:
        """Set the offset of the node's clock from the system clock."""
        path = self._directory / name
        with path.open("r+b" if path.exists() else "x+b") as file:
            file.write(_OFFSET.pack(round(offset_s * 1e9)))
