"""What an actor does when the masters' metadata is copied, lost and restored."""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import replace
from typing import NamedTuple

from dfs.fsspec import DfsFileSystem
from tests.support.swarm import holders
from tests.support.swarm.actor import Actor, Descriptor, File, Model, Skip
from tests.support.swarm.comparison import compare_directory
from tests.support.swarm.configuration import ACTORS, CROWD, HELD, ROOT, SHARED
from tests.support.swarm.history import Error
from tests.support.swarm.interfaces import Failure, write_all
from tests.support.swarm.stages import Stage


class _Running(NamedTuple):
    holder: holders.Holder
    place: holders.Place
    parts: Iterator[None]


class Losses:
    """`renew_key` is called after a restore, once the access keys have been rotated."""

    def __init__(self, actor: Actor, fs: DfsFileSystem, renew_key: Callable[[], None]) -> None:
        self._actor, self._fs, self._renew_key = actor, fs, renew_key
        self._copy: tuple[Model, list[str], list[str]] = Model(), [], []
        self._rounds: list[list[_Running]] = []  # the holders for each loss to come

    def perform(self, stage: Stage) -> None:
        actor = self._actor
        if stage is Stage.BEFORE_COPY:
            self._copy = deepcopy((self._sealed_model(), actor.paths, actor.crowd_paths))
            self._rounds = [list(self._holders(number)) for number in range(actor.configuration.loss_count)]
            self._rounds = [self._advance(running, stage) for running in self._rounds]
            return
        if stage is Stage.AFTER_COPY:  # a mount's appender may have opened a new tail before the copy was made
            self._seal()
            return
        if stage is Stage.RESTORED:
            self._renew_key()
        self._rounds[0] = self._advance(self._rounds[0], stage)
        if stage is Stage.RESTORED:
            del self._rounds[0]
            self._return_to_copy()

    def _seal(self) -> None:
        """Seal all files. A restored file also has the later records of a tail that is open in the copy."""
        actor = self._actor
        for path in [path for path in actor.model.names if ".snapshot" not in path]:
            with contextlib.suppress(Skip), actor.record("seal", actor.admin, "", path):
                actor.admin.client.servers.end_tail(f"{ROOT}/{path}")

    def _sealed_model(self) -> Model:
        """Return what a copy will hold."""
        self._seal()
        model = self._actor.model
        opened = [descriptor.file for descriptor in model.descriptors]  # one in the trash has no path to seal it by
        trash = {path: file for path, file in model.trash.items() if file not in opened}
        return replace(model, descriptors=[], trash=trash, unseen=set(), publisher=None)  # a restore disables all keys

    def _holders(self, round_number: int) -> Iterator[_Running]:
        actor = self._actor
        for number, holder in list(enumerate(holders.HOLDERS))[actor.number :: ACTORS]:
            able = [one for one in (actor.admin, *actor.interfaces) if isinstance(one, holder.interface)]
            able = [one for one in able if one.rights >= {"read", "list", "write"} and one.name != "library"]
            if able:
                directory, client = f"{HELD}/{round_number}-{number}", actor.admin.client
                place = holders.Place(actor.rng.choice(able), directory, client, self._fs, contextlib.ExitStack())
                client.make_directory(place.path(""))
                yield _Running(holder, place, holder.run(place))

    def _advance(self, running: list[_Running], stage: Stage) -> list[_Running]:
        """Run the next part of each holder, and return those that have more."""
        left = []
        for one in running:
            with (
                contextlib.suppress(Skip),
                self._actor.record("hold", one.place.via, one.holder.name, one.place.directory, detail=stage),
            ):
                left += [one for _ in zip(range(1), one.parts, strict=False)]
            if one not in left:
                one.place.stack.close()
        return left

    def _return_to_copy(self) -> None:
        """Continue from the model of the copy, and check that all interfaces show it."""
        actor, lost = self._actor, self._actor.model
        actor.model, actor.paths, actor.crowd_paths = deepcopy(self._copy)
        paths = (*actor.model.names, *lost.names, *actor.paths, *actor.crowd_paths)
        actor.model.unseen = {(mount, path) for mount in actor.configuration.mounts for path in paths}
        files = {file.id: file for file in actor.model.names.values()}
        copied = {file.id: file.content for file in files.values()}
        for descriptor in lost.descriptors:
            if (file := descriptor.file).id in files:  # otherwise it is lost, or it had no name
                is_lost = descriptor.is_current and file.content != copied[file.id]
                with contextlib.suppress(Skip):
                    self._use_old(descriptor, files[file.id], is_lost=is_lost)
            with contextlib.suppress(OSError):
                os.close(descriptor.fd)
        for directory in (actor.home, *{0: [SHARED], 1: [CROWD]}.get(actor.number, ())):
            compare_directory(actor, directory)

    def _use_old(self, descriptor: Descriptor, restored: File, *, is_lost: bool) -> None:
        """Write through a descriptor from before the restore. That must fail if it has shown lost content."""
        content = self._actor.data()
        contents = [(restored, content + restored.content[len(content) :])]
        with self._actor.change("old pwrite", descriptor.mount, "", "", "", contents=contents):
            try:
                write_all(descriptor.fd, content, 0)
                os.fsync(descriptor.fd)
            except OSError as error:
                if error.errno == errno.ESTALE:
                    raise Failure(Error.LOST, "ESTALE", had_no_effect=True) from None
                raise
            if is_lost:
                raise Failure(Error.WRONG, "a write to a lost version succeeded")
