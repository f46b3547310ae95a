"""The client processes of a swarm run: `python -m tests.support.swarm.worker SETUP`.

It forks one process per actor, which stops when standard input is closed. With `inspect` as a further argument, it
compares all interfaces with each other instead. The harness itself never touches a mount, so it cannot hang on one.
"""

import contextlib
import multiprocessing
import os
import select
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from botocore.credentials import Credentials

from dfs.client import DfsClient
from dfs.errors import AuthenticationFailed
from dfs.fsspec import DfsFileSystem
from dfs.net.key_file import KeyFile
from tests.support.frontends.s3 import Gateway
from tests.support.swarm import expiry, public_reads, steps, versions
from tests.support.swarm.actor import Actor, Skip
from tests.support.swarm.comparison import compare_directory, sync_mounts
from tests.support.swarm.configuration import (
    ACTORS,
    ALL_RIGHTS,
    CROWD,
    SHARED,
    TIMEOUT_S,
    Configuration,
    Credential,
    home_of,
)
from tests.support.swarm.console import Console
from tests.support.swarm.history import Error
from tests.support.swarm.interfaces import S3, CommandLine, Failure, Interface, Library, Mounted, s3_credentials
from tests.support.swarm.losses import Losses
from tests.support.swarm.stages import Stage, Stages

STEPS_MIN = 60  # per actor, however slow the machine is
STEPS_MAX = 600  # bounds the size of the history on a fast one
STAGE_STEPS_MIN, STAGE_STEPS_MAX = 12, 100  # the same limits between two administrative events
POLL_S = 0.03  # for the next stage
INSPECTOR = -1


class Setup(msgspec.Struct, frozen=True):
    """Where the clients find the cluster. `directory` has the mount points and key files, and gets the histories."""

    configuration: Configuration
    directory: str
    config_path: str
    gateway_url: str = ""
    dashboard_url: str = ""


def key_file(directory: Path, holder: object) -> Path:
    return directory / f"key-{holder}"


def chosen_credentials(key: Path) -> Credentials:
    return Credentials(f"chosen-{key.name}", f"the secret of {key.name}")


@contextlib.contextmanager
def _actor(setup: Setup, number: int) -> Iterator[tuple[Actor, Losses]]:
    configuration, directory = setup.configuration, Path(setup.directory)
    credential = Credential() if number == INSPECTOR else configuration.actors[number]
    key = key_file(directory, number if credential.is_key else "all")  # S3 always needs one
    option, file = ("key_file", key) if credential.is_key else ("config", setup.config_path)
    with contextlib.ExitStack() as stack:

        def connect(**options: Any) -> DfsClient:
            return stack.enter_context(DfsClient.connect(timeout_s=TIMEOUT_S, **options))

        def is_rotated() -> bool:
            return KeyFile.load(key).key != KeyFile.load(Path(first_key)).key

        def credentials() -> Credentials:
            """A rotation ends the chosen secret. The final check starts too late to notice one."""
            may_choose = "chosen credentials" in configuration.features and number != INSPECTOR
            is_chosen = may_choose and number % 2 and not is_rotated()
            return chosen_credentials(key) if is_chosen else s3_credentials(KeyFile.load(key))

        def renew_key() -> None:
            """S3 needs the rotated key. The library and the mounts load it by themselves."""
            s3.credentials, refused = credentials(), contextlib.suppress(AuthenticationFailed)
            if not is_rotated():  # it was enabled instead
                return
            with contextlib.suppress(Skip), actor.record("use old key", admin, "", ""), refused:
                connect(key_file=first_key).keys.own()
                raise Failure(Error.WRONG, "a key from before the restore is accepted")

        first_key = shutil.copy(key, directory / f"first-key-{number}")
        history = stack.enter_context((directory / f"actor{number}.history").open("ab", buffering=0))
        s3 = S3("s3", credential.rights, Gateway(setup.gateway_url, None), credentials())
        admin = Library("admin", ALL_RIGHTS, connect(config=setup.config_path))
        interfaces: list[Interface] = [
            Library("library", credential.rights, connect(**{option: file})),
            CommandLine(
                "cli", credential.rights, [f"--{option.replace('_', '-')}", str(file)], directory / f"local{number}"
            ),
            s3,
            Console(
                "web", credential.rights, setup.dashboard_url, admin.client.access, key if credential.is_key else None
            ),
            *(Mounted(name, mount, directory / name) for name, mount in configuration.mounts.items()),
        ]
        chosen = [one for one in interfaces if one.name in configuration.interfaces]
        actor = Actor(number, configuration, chosen, admin, history)
        yield actor, Losses(actor, DfsFileSystem(setup.config_path, timeout_s=TIMEOUT_S), renew_key)


def act(setup: Setup, number: int, stop_fd: int) -> None:
    """Perform random steps and the harness's stages until `stop_fd` is at its end, then commit and close everything."""
    os.setsid()  # a mount fences by session
    with _actor(setup, number) as (actor, losses):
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

        def work() -> None:
            if any(perform(enabled, weights) for _ in range(10)):
                time.sleep(rng.uniform(0, think_max_s) if rng.random() < 0.5 else 0)

        actor.interleave = interleave
        _perform_with(public_reads.FEATURE, public_reads.publish, actor)
        for _ in range(expiry.OBJECTS_MAX):
            _perform_with(expiry.FEATURE, expiry.put_expiring, actor)
        for _ in range(STEPS_MIN):
            work()
        stages, steps_left = Stages(Path(setup.directory)), STEPS_MAX - STEPS_MIN
        while not select.select([stop_fd], [], [], 0 if steps_left else POLL_S)[0]:
            if (stage := stages.pending()) is not None:
                if stage is Stage.WORK:
                    for _ in range(STAGE_STEPS_MIN):
                        work()
                elif stage is Stage.PAUSE:
                    _commit_all(actor)
                    sync_mounts(actor)
                else:
                    actor.interleave = lambda: None  # another actor may be comparing the shared directory
                    losses.perform(stage)
                    actor.interleave = interleave
                steps_left = STAGE_STEPS_MAX - STAGE_STEPS_MIN if stage is Stage.WORK else 0
                stages.complete(number)
            elif steps_left:
                work()
                steps_left -= 1
        _perform_with(public_reads.FEATURE, public_reads.unpublish, actor)
        _commit_all(actor)
        while actor.model.descriptors:
            with contextlib.suppress(Skip):
                steps.close_descriptor(actor, actor.model.descriptors[0])
        _perform_with(expiry.FEATURE, expiry.await_expiry, actor)
        versions.read_all_versions(actor)


def _perform_with(feature: str, perform: Callable[[Actor], None], actor: Actor) -> None:
    if feature in actor.configuration.features:
        with contextlib.suppress(Skip):
            perform(actor)


def _commit_all(actor: Actor) -> None:
    for file in [*actor.model.names.values(), *(descriptor.file for descriptor in actor.model.descriptors)]:
        with contextlib.suppress(Skip):
            if actor.model.paths_of(file) or any(one.file is file for one in actor.model.descriptors):
                actor.commit(file)


def inspect(setup: Setup) -> None:
    """Read everything with the cluster secret, and wait until each interface shows the same."""
    with _actor(setup, INSPECTOR) as (actor, _):
        sync_mounts(actor)
        for directory in (*map(home_of, range(ACTORS)), SHARED, CROWD):
            compare_directory(actor, directory)
        _perform_with(public_reads.FEATURE, public_reads.read_all_anonymously, actor)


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
