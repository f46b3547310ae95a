"""A program that imports dfs once, and forks a process for each `python -m dfs` that tests/support/forking.py requests.

It also serves earlier releases, so it imports nothing from this checkout by name.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import gc
import importlib
import os
import pickle
import pkgutil
import resource
import runpy
import signal
import socket
import sys
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

REQUEST_SIZE_MAX = 64 * 1024
PACKAGES = ("dfs.cli", "dfs.client", "dfs.master", "dfs.chunk", "dfs.net", "dfs.mount", "dfs.s3", "dfs.web")
LIBRARIES = ("cryptography.x509", "rich.progress", "rich.table", "uvloop")  # dfs imports these on demand


def preload() -> None:
    names = list(LIBRARIES)
    for package in PACKAGES:
        with contextlib.suppress(ImportError):  # an earlier release may not have it
            names += [it.name for it in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}.")]
    for name in names:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()


def serve() -> tuple[dict[str, Any], list[int]]:
    """Serve the socket on stdin until it is closed. Return only in a new process, with its request and descriptors.

    The parent of that process only waits to be killed, so that the client can adopt the process.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            data, descriptors, _, _ = socket.recv_fds(requests, REQUEST_SIZE_MAX, 4)
            if not data:
                os._exit(0)
            if not os.fork():
                break
            for descriptor in descriptors:
                os.close(descriptor)
    if os.fork():
        os.closerange(0, max(descriptors) + 1)
        with contextlib.suppress(ChildProcessError):
            os.wait()
        os._exit(0)
    return pickle.loads(data), descriptors


def overwrite(start: int, end: int, strings: Iterable[str]) -> None:
    ctypes.memmove(start, b"\0".join(map(os.fsencode, strings)).ljust(end - start, b"\0"), end - start)


def become(request: dict[str, Any], streams: list[int]) -> None:
    """Give this process what it would have inherited from the client through exec."""
    for number, (name, descriptor) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(descriptor, number)
        os.close(descriptor)
        old = getattr(sys, name)  # it remembers whether the server's descriptor is seekable or a terminal
        new = open(number, old.mode, encoding=old.encoding, errors=old.errors, newline="\n", closefd=False)  # noqa: SIM115
        new.reconfigure(line_buffering=new.line_buffering or name == "stderr" or old.write_through)
        new.buffer.raw.name = old.name
        vars(sys).update({name: new, f"__{name}__": new})
    faulthandler.enable()
    if request["is_new_session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.orig_argv = command = request["command"]
    sys.argv = command[command.index("-m") + 1 :]
    # dfs and the tests identify processes by /proc/PID/cmdline and environ. The client has reserved room in both.
    areas = [int(field) for field in Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:49]]
    overwrite(*areas[:2], command)
    overwrite(*areas[2:], map("=".join, os.environ.items()))


def exit_quickly(code: int) -> None:
    """Exit as Python does, but without freeing the modules, which would copy all pages of the server."""
    threading._shutdown()
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError, ValueError):  # the ordinary exit deals with these
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def main() -> None:
    preload()
    request, (reply, *streams) = serve()
    with socket.socket(fileno=reply) as client:
        become(request, streams)
        client.sendall(f"{os.getpid()} {os.getppid()}".encode())
        if not client.recv(1):  # the client was interrupted before it adopted this process
            os._exit(1)
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if isinstance(end.code, int):
            exit_quickly(end.code)
        raise


if __name__ == "__main__":
    main()
