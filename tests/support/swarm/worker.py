"""The client processes of a swarm run: `python -m tests.support.swarm.worker SETUP`.

It forks one process per actor, which stops when standard input is closed. With `inspect` as a further argument, it
compares all interfaces with each other instead. The harness itself never touches a mount, so it cannot hang on one.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import select
import stat
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
from botocore.credentials import Credentials

from dfs import acl
from dfs.client import DfsClient
from dfs.errors import NoAttribute
from dfs.net.key_file import KeyFile
from tests.differential.mount_worker import digest
from tests.support.s3 import Gateway
from tests.support.swarm import steps
from tests.support.swarm.actor import Actor, Skip, expect
from tests.support.swarm.configuration import (
    ACTORS,
    ALL_RIGHTS,
    CROWD,
    LOGS,
    ROOT,
    SHARED,
    TIMEOUT_S,
    Configuration,
    Credential,
    home_of,
)
from tests.support.swarm.interfaces import S3, CommandLine, Interface, Library, Mounted

STEPS_MIN = 60  # per actor, however slow the machine is
STEPS_MAX = 600  # bounds the size of the history on a fast one
INSPECTOR = -1
UPLOADS = ".s3-uploads"  # S3 listings omit this directory


class Setup(msgspec.Struct, frozen=True):
    """Where the clients find the cluster. `directory` has the mount points and key files, and gets the histories."""

    configuration: Configuration
    directory: str
    config_path: str
    gateway_url: str = ""


def key_file(directory: Path, holder: object) -> Path:
    return directory / f"key-{holder}"


@contextlib.contextmanager
def _actor(setup: Setup, number: int) -> Iterator[Actor]:
    configuration, directory = setup.configuration, Path(setup.directory)
    credential = Credential() if number == INSPECTOR else configuration.actors[number]
    key = key_file(directory, number if credential.is_key else "all")  # S3 always needs one
    option, file = ("key_file", key) if credential.is_key else ("config", setup.config_path)
    with (
        DfsClient.connect(setup.config_path, timeout_s=TIMEOUT_S) as admin,
        DfsClient.connect(timeout_s=TIMEOUT_S, **{option: file}) as client,
        (directory / f"actor{number}.history").open("ab", buffering=0) as history,
    ):
        pair = KeyFile.load(key).key
        interfaces: list[Interface] = [
            Library("library", credential.rights, client),
            CommandLine(
                "cli", credential.rights, [f"--{option.replace('_', '-')}", str(file)], directory / f"local{number}"
            ),
            S3(
                "s3",
                credential.rights,
                Gateway(setup.gateway_url, None),
                Credentials(pair.id.hex().upper(), pair.secret.hex()),
            ),
            *(Mounted(name, mount, directory / name) for name, mount in configuration.mounts.items()),
        ]
        chosen = [one for one in interfaces if one.name in configuration.interfaces]
        yield Actor(number, configuration, chosen, Library("admin", ALL_RIGHTS, admin), history)


def act(setup: Setup, number: int, stop_fd: int) -> None:
    """Perform random steps until `stop_fd` is at its end, then commit and close everything."""
    os.setsid()  # a mount fences by session
    with _actor(setup, number) as actor:
        rng, features = actor.rng, ("", *setup.configuration.features)
        enabled = [step for step in steps.STEPS if step.feature in features]
        weights = [step.weight * rng.choice((0.2, 1, 1, 4)) for step in enabled]  # each actor has its own habits
        think_max_s = rng.choice((0.01, 0.05, 0.2))

        def perform(choices: list[steps.Step], weights: list[float] | None = None) -> bool:
            try:
                rng.choices(choices, weights)[0].perform(actor)
            except Skip as skip:
                return bool(skip.args)
            return True

        def interleave() -> None:
            if rng.random() < 0.3:
                perform([step for step in enabled if step.perform in (steps.change_crowd, steps.put, steps.rename)])
                time.sleep(rng.uniform(0, think_max_s))

        actor.interleave = interleave
        for count in range(STEPS_MAX):
            if any(perform(enabled, weights) for _ in range(10)):
                time.sleep(rng.uniform(0, think_max_s) if rng.random() < 0.5 else 0)
            if count >= STEPS_MIN and select.select([stop_fd], [], [], 0)[0]:
                break
        _finish(actor)


def _finish(actor: Actor) -> None:
    for file in [*actor.model.names.values(), *(descriptor.file for descriptor in actor.model.descriptors)]:
        with contextlib.suppress(Skip):
            if actor.model.paths_of(file) or any(one.file is file for one in actor.model.descriptors):
                actor.commit(file)
    while actor.model.descriptors:
        with contextlib.suppress(Skip):
            steps.close_descriptor(actor, actor.model.descriptors[0])


def inspect(setup: Setup) -> None:
    """Read everything with the cluster secret, and wait until each interface shows the same."""
    with _actor(setup, INSPECTOR) as actor:
        mounts = [one for one in actor.interfaces if isinstance(one, Mounted) and "write" in one.rights]
        for mount in mounts:
            with contextlib.suppress(Skip), actor.record("fsync directory", mount, "", ""):
                mount.sync(".")  # commits the records of `close=async`
        for directory in (*map(home_of, range(ACTORS)), SHARED, CROWD):
            with contextlib.suppress(Skip):
                steps.list_directory(actor, actor.admin, "list", directory)
            paths = [f"{directory}/{name}" for name in sorted(_names(actor.admin, directory)) if "resident" not in name]
            for path in paths:
                for mount in mounts if setup.configuration.has_tight_quota else ():
                    with contextlib.suppress(FileNotFoundError):
                        mount.sync(path)  # retries a commit that the quota has refused
                with contextlib.suppress(Skip):
                    steps.read_path(actor, actor.admin, "whole", path)
            references: dict[tuple[str, str], object] = {}
            for via in actor.interfaces:
                _compare(actor, via, directory, paths, references)


def _compare(
    actor: Actor, via: Interface, directory: str, paths: list[str], references: dict[tuple[str, str], object]
) -> None:
    views = [("names", directory, _names)]
    views += [("content", path, _content) for path in paths if via.has_close_to_open or path not in LOGS]
    views += [("status", path, _status) for path in paths if isinstance(via, Mounted) and path not in LOGS]
    with contextlib.suppress(Skip):  # each further difference would take as long
        for style, path, view in views:
            with actor.record("compare", via, style, path):
                if (style, path) not in references:
                    references[style, path] = view(actor.admin, path)
                if view(via, path) != references[style, path]:
                    expect(partial(view, via, path), partial(view, actor.admin, path))


def _names(via: Interface, directory: str) -> set[str]:
    style = "version 2" if isinstance(via, S3) else via.styles("list")[0]
    return set(via.list(style, directory, lambda: None)) - {UPLOADS}


def _content(via: Interface, path: str) -> str:
    return digest(via.read(via.styles("read")[0], path))


def _status(via: Interface, path: str) -> tuple[object, ...]:
    """Return the mode, group, size, link count, modification time and ACL, from a mount or from the library."""
    value = b""
    if isinstance(via, Mounted):
        shown = (via.point / path).stat()
        if acl.ACCESS in os.listxattr(via.point / path):
            value = os.getxattr(via.point / path, acl.ACCESS)
        return stat.filemode(shown.st_mode), shown.st_gid, shown.st_size, shown.st_nlink, shown.st_mtime_ns, value
    stored = via.client.stat(f"{ROOT}/{path}")
    with contextlib.suppress(NoAttribute):
        value = via.client.getxattr(f"{ROOT}/{path}", acl.ACCESS)
    return stat.filemode(stored.mode), stored.gid, stored.size, stored.link_count, stored.mtime_ns, value


def main() -> int:
    setup = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Setup)
    if sys.argv[2:] == ["inspect"]:
        inspect(setup)
        return 0
    stop_fd, context = os.dup(0), multiprocessing.get_context("fork")
    actors = [context.Process(target=act, args=(setup, number, stop_fd), daemon=True) for number in range(ACTORS)]
    for actor in actors:
        actor.start()
    print(*(actor.pid for actor in actors), flush=True)
    for actor in actors:
        actor.join()
    return int(any(actor.exitcode for actor in actors))


if __name__ == "__main__":
    sys.exit(main())
