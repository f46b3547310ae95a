"""Generate sequences of system calls and shell commands from a seed.

Each seed draws its own weights for the families of operations, so some sequences consist mostly of locks and others of
attribute changes between writes. The generator only estimates which files and descriptors exist. A wrong estimate makes
a call fail, and error numbers are compared like any other result. Every subsequence is valid, which allows shrinking.
"""

import importlib
import os
import pkgutil
import random
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, NamedTuple

import dfs.client
import dfs.master
import dfs.mount
import dfs.net

CHUNK_SIZE = 2 * 1024 * 1024
THRESHOLDS = range(512, 4 * 1024 * 1024 + 1)  # larger constants limit memory, not the handling of one file
ALICE, BOB, STAFF, OTHERS = 61001, 61002, 61003, 61004  # both users are in STAFF, neither is in OTHERS
USERS = {0: "root", ALICE: "alice", BOB: "bob"}
FILES, DIRECTORIES = ("a", "b", "c"), ("d", "e")
NAMES = (*FILES, *DIRECTORIES, "link", "pipe")
UNUSUAL_NAMES = (
    b"caf\xe9",  # Latin-1
    "caf\N{LATIN SMALL LETTER E WITH ACUTE}".encode(),
    "caf\U0010fee9".encode(),  # valid UTF-8 that equals the stored form of the first name
    b"\xed\xa0\x80\xc0\x80",  # a surrogate and an overlong sequence
    b"\x01 \n\\*",
    b"\xff" * 255,
    b"\xff" * 256,  # too long
)
FALLOCATE_MODES = (
    "0",
    "KEEP_SIZE",
    "KEEP_SIZE|PUNCH_HOLE",
    "KEEP_SIZE|PUNCH_HOLE",
    "ZERO_RANGE",
    "KEEP_SIZE|ZERO_RANGE",
)
MODES = ("644", "600", "755", "666", "777", "444", "640", "664", "6777", "4755", "2775", "2666", "6666", "000")
DIRECTORY_MODES = ("777", "777", "755", "2777", "1777", "2775", "700")
XATTRS = ("user.one", "user.one", "user.two", "trusted.one", "security.one")
ALL_XATTRS = (*XATTRS, "system.posix_acl_access", "system.posix_acl_default", "security.capability")
FAULTS = ("kill", "pause", "cut")
PROGRAMS = ("sh", "cp", "dd", "install", "sed", "tar", "rsync")


class Process(NamedTuple):
    """A simulated program: its user, and the index of the mount that it uses."""

    uid: int
    mount: int = 0


class Step(NamedTuple):
    """One call of `mount_worker`, made by the process with this index.

    The runner itself implements "snapshot", "restore" and "remote". The arguments of "remote" are another call, which
    root makes through a different mount while the process's own mount may have dirty data. An "interrupt" takes
    place as soon as the write-back mount has unsent changes. Its arguments are faults, and "enter" for a second client.
    """

    process: int
    name: str
    arguments: tuple[Any, ...] = ()

    @property
    def is_relative(self) -> bool:
        """Whether a path argument is relative to the directory descriptor."""
        return any(isinstance(argument, str) and argument.startswith("fddir/") for argument in self.arguments)

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(repr, self.arguments))})"


@dataclass(frozen=True)
class Case:
    mounts: tuple[str, ...]
    processes: tuple[Process, ...]
    steps: tuple[Step, ...]


@cache
def thresholds() -> list[int]:
    """Return the values of all size constants on the data path, so that a new threshold is tested automatically."""
    found = {CHUNK_SIZE}
    for package in (dfs.mount, dfs.client, dfs.net, dfs.master):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            for name, value in vars(importlib.import_module(module.name)).items():
                if "SIZE" in name and type(value) is int and value in THRESHOLDS:
                    found.add(value)
    return sorted(found)


def generate(seed: int, mounts: tuple[str, ...], *, with_programs: bool = False) -> Case:
    rng = random.Random(f"{seed} {mounts} {with_programs}")
    users = rng.choice([(0, 0, 0), (0, ALICE, 0), (0, ALICE, ALICE), (ALICE, ALICE, 0), (0, ALICE, BOB)])
    processes = tuple(Process(uid, index % len(mounts)) for index, uid in enumerate(users))
    steps = _Generator(rng, processes).steps(30 if with_programs else 90, with_programs=with_programs)
    return Case(mounts, processes, tuple(steps))


def interrupted(case: Case, seed: int) -> Case:
    """Add each fault, and a second client that enters during some of the faults and between them."""
    rng, steps = random.Random(f"{seed} interruptions"), list(case.steps)
    for actions in [*(rng.choice([(fault,), (fault, "enter")]) for fault in FAULTS), *[("enter",)] * 3]:
        steps.insert(rng.randrange(len(steps) * 3 // 4), Step(0, "interrupt", actions))
    return replace(case, steps=tuple(steps))


class _Generator:
    def __init__(self, rng: random.Random, processes: tuple[Process, ...]) -> None:
        self.rng = rng
        self.pick = rng.choice
        self.processes = processes
        self.process = 0
        self.sizes = rng.sample(thresholds(), 2)
        self.files = list(FILES[: rng.randint(1, 3)])  # few names, so that operations interact
        self.files += rng.sample(["d/a", "d/b", "e/a", "d/e/a", "link"], rng.randint(0, 2))
        if self.chance(0.4):
            first = rng.randrange(len(UNUSUAL_NAMES))
            self.files += map(os.fsdecode, UNUSUAL_NAMES[first : first + 2])
        self.existing: list[str] = []
        self.opened = {"fddir": "d"}  # the path with which each descriptor was last opened, by any process
        self.snapshots = 0
        self.descriptors: list[list[str]] = [[] for _ in processes]  # the most recently opened is last
        self.has_directory = [False for _ in processes]

    def steps(self, count: int, *, with_programs: bool) -> Iterator[Step]:
        weights: dict[Any, float] = {self.open: 3, self.close: 1.5, self.write: 4, self.read: 2, self.inspect: 2}
        for family in (self.resize, self.copy, self.attribute, self.attribute, self.xattr, self.name, self.lock):
            weights[family] = weights.get(family, 0) + self.pick([0, 1, 2, 6])
        for family in (self.link, self.detach, self.remote):
            weights[family] = self.pick([0, 1, 3])
        weights[self.snapshot] = self.pick([0, 0, 2]) * (3 if with_programs else 1)
        if with_programs:
            weights[self.program] = 2 * sum(weights.values())
        for directory in ("d", "e", "d/e"):
            yield Step(0, "mkdir", (directory, "777"))
        yield Step(0, "chmod", ("d", self.pick(DIRECTORY_MODES[:5])))
        for _ in range(count):
            if self.rng.random() < 0.2:
                self.process = self.rng.randrange(len(self.processes))
            (family,) = self.rng.choices(list(weights), list(weights.values()))
            if not self.descriptors[self.process] and not with_programs:
                family = self.open
            name, *arguments = family()
            yield Step(self.process, name, tuple(arguments))

    # --- arguments ------------------------------------------------------------------------------------------

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def size(self) -> int:
        if self.chance(0.5):
            return self.pick([1, 7, 100, self.rng.randrange(1, 9000)])
        return self.pick(self.sizes) + self.pick([-1, 0, 1, self.rng.randrange(-500, 5000)])

    def offset(self) -> int:
        return 0 if self.chance(0.3) else self.size()

    def seed(self) -> int:
        return self.rng.randrange(100)

    def fd(self) -> str:
        known = self.descriptors[self.process] or ["fd0"]
        return known[-1] if self.chance(0.6) else self.pick(known)

    def file(self) -> str:
        return self.pick(self.existing if self.existing and self.chance(0.8) else self.files)

    def new_file(self) -> str:
        self.existing.append(path := self.pick(self.files))
        return path

    def directory(self) -> str:
        return self.pick([*DIRECTORIES, "d/e"])

    def relative(self, path: str) -> str:
        """Sometimes replace a path by one that is relative to the directory descriptor."""
        return f"fddir/{path.rpartition('/')[2]}" if self.has_directory[self.process] and self.chance(0.3) else path

    def target(self) -> str:
        if self.chance(0.15):
            return "fddir" if self.has_directory[self.process] and self.chance(0.5) else self.directory()
        return self.fd() if self.chance(0.6) else self.file()

    def owner(self) -> tuple[int, int]:
        return self.pick([-1, -1, 0, ALICE, ALICE, BOB]), self.pick([-1, 0, ALICE, STAFF, STAFF, OTHERS])

    def time_ns(self) -> int:
        return self.rng.randrange(10**18)

    def acl(self) -> str:
        owner, named, group, mask, other = (self.pick([7, 6, 6, 4, 0]) for _ in range(5))
        if self.chance(0.4):  # equivalent to a mode; this is how cp and sed set one
            return f"u::{owner},g::{group},o::{other}"
        return f"u::{owner},u:{self.pick([ALICE, BOB])}:{named},g::{group},m::{mask},o::{other}"

    # --- families of operations -----------------------------------------------------------------------------

    def open(self) -> tuple[Any, ...]:
        if self.chance(0.12):
            self.has_directory[self.process] = True
            self.opened["fddir"] = self.directory()
            return "open", "fddir", self.opened["fddir"], "O_RDONLY|O_DIRECTORY"
        known, name = self.descriptors[self.process], f"fd{self.rng.randrange(3)}"
        source = self.fd()
        known[:] = [*(other for other in known if other != name), name]
        if len(known) > 1 and self.chance(0.1):
            return "dup", name, source
        if self.chance(0.1):
            flags = self.pick(["O_RDWR", "O_RDWR", "O_WRONLY|O_APPEND", "O_RDWR|O_EXCL"]) + "|O_TMPFILE"
            return "open", name, self.pick([".", self.directory()]), flags, self.pick(["666", self.pick(MODES)])
        flags = [self.pick(["O_RDWR"] * 5 + ["O_WRONLY", "O_RDONLY"])]
        chances = {"O_CREAT": 0.8, "O_TRUNC": 0.2, "O_APPEND": 0.2, "O_EXCL": 0.05, "O_SYNC": 0.04, "O_NOFOLLOW": 0.05}
        flags += [flag for flag, probability in chances.items() if self.chance(probability)]
        path = self.opened[name] = self.new_file() if "O_CREAT" in flags else self.file()
        return "open", name, self.relative(path), "|".join(flags), self.pick(["666", "666", self.pick(MODES)])

    def close(self) -> tuple[Any, ...]:
        known, name = self.descriptors[self.process], self.fd()
        if self.chance(0.15):
            known.clear()
            self.has_directory[self.process] = False
            return ("exit",)
        if self.chance(0.3):
            return "fsync", name
        known[:] = [other for other in known if other != name]
        return "close", name

    def write(self) -> tuple[Any, ...]:
        if self.chance(0.03):  # enough small commits to turn a file that is open for appending into a log
            return "write_and_fsync", self.fd(), 20, self.pick([10, 5000]), self.seed()
        if self.chance(0.04):
            return "set_flags", self.fd(), self.pick(["0", "O_APPEND"])
        if self.chance(0.5):
            return "write", self.fd(), self.size(), self.seed()
        return "mmap_write" if self.chance(0.15) else "pwrite", self.fd(), self.offset(), self.size(), self.seed()

    def read(self) -> tuple[Any, ...]:
        return self.pick(
            [
                ("read", self.fd(), self.size()),
                ("pread", self.fd(), self.offset(), self.size()),
                ("pread", self.fd(), 0, 4 * THRESHOLDS.stop),
                ("lseek", self.fd(), self.offset(), "SEEK_SET"),
                ("lseek", self.fd(), 0, self.pick(["SEEK_END", "SEEK_CUR"])),
                ("layout", self.fd()),
            ]
        )

    def inspect(self) -> tuple[Any, ...]:
        return self.pick(
            [
                ("stat", self.target()),
                ("stat", self.target()),
                ("stat", self.relative(self.file())),
                ("access", self.relative(self.file()), self.pick(["R_OK", "W_OK"])),
                ("listdir", self.pick([".", "fddir", self.directory()])),
                ("listxattr", self.target()),
                ("getxattr", self.target(), self.pick(ALL_XATTRS)),
            ]
        )

    def resize(self) -> tuple[Any, ...]:
        if self.chance(0.6):
            return "truncate", self.fd() if self.chance(0.7) else self.file(), self.offset()
        return "fallocate", self.fd(), self.pick(FALLOCATE_MODES), self.offset(), self.size()

    def copy(self) -> tuple[Any, ...]:
        source = self.pick(self.descriptors[self.process] or ["fd0"])
        if self.chance(0.5):  # a whole file, which the mount copies by sharing chunks
            return "copy_file_range", source, 0, self.fd(), 0, 4 * THRESHOLDS.stop
        return "copy_file_range", source, self.offset(), self.fd(), self.offset(), self.size()

    def attribute(self) -> tuple[Any, ...]:
        target = self.target()
        is_directory = target in ("fddir", "d/e", *DIRECTORIES)
        return self.pick(
            [
                ("chmod", target, self.pick(DIRECTORY_MODES if is_directory else MODES)),
                ("chown", target, *self.owner()),
                ("utimens", target, self.time_ns() if self.chance(0.9) else None),
                ("set_acl", target, self.pick(["access", "default"]) if is_directory else "access", self.acl()),
            ]
        )

    def xattr(self) -> tuple[Any, ...]:
        if self.chance(0.2):
            return "set_capability", self.target()
        if self.chance(0.35):
            return "removexattr", self.target(), self.pick(ALL_XATTRS)
        flags = self.pick(["0", "0", "XATTR_CREATE", "XATTR_REPLACE"])
        return "setxattr", self.target(), self.pick(XATTRS), self.pick([0, 1, 20]), flags

    def name(self) -> tuple[Any, ...]:
        if self.chance(0.4):
            flags = self.pick(["0", "0", "0", "0", "RENAME_NOREPLACE", "RENAME_EXCHANGE"])
            return "rename", self.relative(self.file()), self.relative(self.new_file()), flags
        return self.pick(
            [
                ("unlink", self.relative(self.file())),
                ("unlink", self.relative(self.file())),
                ("rename", self.directory(), self.directory(), self.pick(["0", "RENAME_EXCHANGE"])),
                ("rename", *self.rng.sample([self.file(), self.directory()], 2), self.pick(["0", "RENAME_EXCHANGE"])),
                ("mkdir", self.relative(self.directory()), self.pick(DIRECTORY_MODES)),
                ("rmdir", self.relative(self.directory())),
                ("symlink", self.pick([*FILES, "d", "d/a"]), self.relative("link")),  # never leaves the tree
                self.pick([("readlink", self.relative("link")), ("lchown", "link", *self.owner())]),
                self.pick([("mkfifo", self.relative("pipe"), self.pick(MODES)), ("unlink", self.relative("pipe"))]),
            ]
        )

    def link(self) -> tuple[Any, ...]:
        if self.chance(0.1):  # a FIFO never gets the name of a regular file, because opening it would block
            return self.pick([("link", "pipe", "d/pipe"), ("link", self.directory(), self.new_file())])
        source = self.fd() if self.chance(0.4) else self.relative(self.file())
        return "link", source, self.relative(self.pick([self.new_file(), "e/b", "d/c"]))

    def detach(self) -> tuple[Any, ...]:
        """Rename, replace or remove a file or directory that is probably open."""
        file, directory = self.opened.get(self.fd(), "a"), self.opened["fddir"]
        return self.pick(
            [
                ("unlink", file),
                ("unlink", file),
                ("rename", file, self.new_file(), self.pick(["0", "0", "RENAME_EXCHANGE"])),
                ("rename", self.file(), file),
                ("rename", "d", "e", "RENAME_EXCHANGE"),
                self.pick([("rename", directory, self.directory()), ("rename", self.directory(), directory)]),
                self.pick([("rmdir", directory), ("mkdir", directory, "777")]),
            ]
        )

    def remote(self) -> tuple[Any, ...]:
        return "remote", *(self.detach() if self.chance(0.8) else ("link", self.file(), self.new_file()))

    def snapshot(self) -> tuple[Any, ...]:
        if not self.snapshots or self.chance(0.2):
            self.snapshots += 1
            return "snapshot", f"s{self.snapshots}"
        top = self.pick([".", ".", "./d", f"./{self.file().partition('/')[0]}"])
        return "restore", f"s{self.rng.randint(1, self.snapshots)}", top

    def lock(self) -> tuple[Any, ...]:
        if self.chance(0.3):
            return "flock", self.fd(), self.pick(["LOCK_EX", "LOCK_EX", "LOCK_SH", "LOCK_UN"])
        command = self.pick(["F_SETLK", "F_SETLK", "F_OFD_SETLK", "F_OFD_SETLK", "F_GETLK", "F_OFD_GETLK"])
        kind = self.pick(["F_WRLCK", "F_WRLCK", "F_RDLCK", *(["F_UNLCK"] if "SETLK" in command else [])])
        return "lock", self.fd(), command, kind, self.pick([0, 0, 5, 10]), self.pick([0, 0, 5, 10])

    def program(self) -> tuple[Any, ...]:
        """$OUTSIDE is a directory on another file system, so `mv` to and from it copies."""
        old, new = shlex.quote(self.file()), shlex.quote(self.new_file())
        size, mode = self.size(), self.pick(MODES)
        source, target = self.rng.sample(["d", "e", "$OUTSIDE/d"], 2)
        uid, gid = (max(number, 0) for number in self.owner())
        text = f"seq {self.seed()} 9999999 | head -c {size}"
        stage = f"rm -f $OUTSIDE/f; {text} >$OUTSIDE/f; chown {uid}:{gid} $OUTSIDE/f; chmod {mode} $OUTSIDE/f"
        stage += f"; touch -d @{self.time_ns() // 10**9}.123456789 $OUTSIDE/f"
        preserve = self.pick(["", "-p", "-a", "--sparse=always", "--reflink=never", "--remove-destination", "-b"])
        archive = "-c --sort=name --acls --xattrs"
        tar = self.pick(["", "-p", "-p --acls --xattrs", "--overwrite"])
        # -I and -c: the default comparison of modification times would depend on the speed of the test.
        rsync = self.pick(["-aI", "-ac", "-aAXc", "-aI --inplace", "-ac --delete", "-rI", "-aIS", "-aI --no-W"])
        # rsync sets a time only if it differs, which fails for a user other than the owner. All recent times are equal.
        window = "--modify-window=3600"
        rsync += f" {window}"
        links = "-H --no-inc-recursive"  # otherwise rsync hangs, on any file system, if the target is not writable
        backup = f"-a {window} {links} --link-dest=$(realpath {source})"
        linked = f"mkdir -p {source} {target}; cp -pT {old} {source}/b; ln -fT {source}/b {source}/c"
        return "sh", self.pick(
            [
                f"{text} >{new}",
                f"{text} >>{new}",
                f"{text} >{new}; chmod {mode} {new}",
                f"{stage}; mv -fT $OUTSIDE/f {new}",
                f"{stage}; cp -T {preserve} $OUTSIDE/f {new}",
                f"{stage}; rsync {rsync} $OUTSIDE/f {new}",
                f"sed -i s/1/one/ {old}",
                f"sed -i.bak 1d {old}",
                f"cp -T {preserve} {old} {new}",
                f"mv -fT {old} {new}",
                f"install -T -m {mode} {self.pick(['', '-p', f'-o {uid} -g {gid}'])} {old} {new}",
                f"cat {old} >$OUTSIDE/{self.process}; cat $OUTSIDE/{self.process} {self.pick(['>', '>>'])}{new}",
                f"{text} | dd of={new} bs=4096 seek={self.offset() // 4096} conv={self.pick(['notrunc', 'fsync'])}",
                f"truncate -s {size} {new}",
                f"sort -o {old} {old}",
                self.pick([f"cksum {old}", f"tail -c {size} {old}", f"wc -c {old}", f"rm -f {old}"]),
                f"mkdir -p {source} {target}; cp -pT {old} {source}/b; cp -aT {source} {target}",
                f"mkdir -p {source} {target}; tar -C {source} {archive} . | tar -C {target} -x {tar}",
                f"mkdir -p {source}; rsync {rsync} {source}/ {target}",
                f"rm -rf {target}; mv -fT {source} {target}; mkdir -m 777 {source}",
                f"ln -fT {old} {new}",
                f"{linked}; cp -{self.pick(['a', 'al', 'alf'])}T {source} {target}",
                f"{linked}; tar -C {source} {archive} -S . | tar -C {target} -x {tar}",
                f"{linked}; rsync {links} {rsync} {source}/ {target}",
                f"{linked}; rm -rf {target}; rsync {backup} {source}/ {target}",
            ]
        )
