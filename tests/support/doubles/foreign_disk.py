"""Disks of Windows and macOS: a double that needs no privileges, and a real NTFS image."""

import builtins
import errno
import io
import os
import shutil
import subprocess
import sys
import unicodedata
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from dfs.system import file_names

# The positions of the paths among the arguments. The last path of `CREATING` gets a new name.
LOOKING = dict.fromkeys(("stat", "lstat", "listdir", "scandir", "unlink", "rmdir", "utime", "chmod", "chown"), (0,))
LOOKING |= dict.fromkeys(("readlink", "access", "listxattr", "getxattr", "setxattr", "removexattr"), (0,))
CREATING = {"open": (0,), "mkdir": (0,), "mkfifo": (0,), "symlink": (1,)}
CREATING |= dict.fromkeys(("link", "rename", "replace"), (0, 1))
_listdir = os.listdir


@dataclass(frozen=True)
class Kind:
    """All kinds ignore case and the Unicode form."""

    keeps_spelling: bool = True  # otherwise names are listed in lower case, as by `lowntfs-3g -o ignore_case`
    is_fat: bool = False  # short names, no colons, links or pipes, and times in steps of two seconds

    def key(self, name):
        return unicodedata.normalize("NFD", name).lower()

    def find(self, directory, name):
        try:
            names = _listdir(directory)
        except OSError:
            return None
        for other in names:
            is_short = self.is_fat and len(other) > 8 and "." not in other and name.lower() == f"{other[:6].lower()}~1"
            if is_short or self.key(other) == self.key(name):
                return other
        return None


APFS, LOWER_CASE, FAT = Kind(), Kind(keeps_spelling=False), Kind(is_fat=True)


@contextmanager
def foreign_disk(root, kind):
    """Make the calls of this process treat the paths below `root` as a disk of that kind does."""
    prefix = f"{root}/"

    def is_below(path):
        return not isinstance(path, int) and str(Path(os.fsdecode(path)).absolute()).startswith(prefix)

    def resolved(path, *, creates=False, respells=False):
        found, names = str(root), str(Path(os.fsdecode(path)).absolute()).removeprefix(prefix).split("/")
        for index, name in enumerate(names, 1):
            existing, is_last = kind.find(found, name), index == len(names)
            if creates and kind.is_fat and ":" in name:
                raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)
            new = name if kind.keeps_spelling else name.lower()
            found += "/" + (new if existing is None or (respells and is_last) else existing)
        return os.fsencode(found) if isinstance(path, bytes) else found

    def wrap(name, function, positions):
        def call(*arguments, **options):
            given = list(arguments)
            if name == "open" and isinstance(flags := (*given, None)[1], int) and flags & os.O_TMPFILE == os.O_TMPFILE:
                raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
            for index in positions if options.get("dir_fd") is None else ():
                if index < len(given) and is_below(given[index]):
                    if kind.is_fat and name in ("symlink", "mkfifo", "link"):
                        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), given[index])
                    if kind.is_fat and "ns" in options:
                        options["ns"] = tuple(time - time % 2_000_000_000 for time in options["ns"])
                    given[index] = resolved(given[index], creates=name in CREATING and index == positions[-1])
            if name == "rename" and given[0] == given[1]:
                given[1] = resolved(arguments[1], respells=True)
            return function(*given, **options)

        return call

    class FileIO(io.FileIO):
        def __init__(self, path, *arguments, **options):
            super().__init__(resolved(path) if is_below(path) else path, *arguments, **options)

    wrappers = {getattr(os, name): wrap(name, getattr(os, name), at) for name, at in (LOOKING | CREATING).items()}
    wrappers[io.open] = wrap("open", io.open, (0,))
    wrappers[io.FileIO] = FileIO
    by_id = {id(function): wrapper for function, wrapper in wrappers.items()}
    with pytest.MonkeyPatch.context() as patch:
        for module in (os, io, builtins, *(one for name, one in list(sys.modules.items()) if name.startswith("dfs."))):
            for name, value in list(vars(module).items()):
                if id(value) in by_id:
                    patch.setattr(module, name, by_id[id(value)])
        patch.setattr(file_names, "is_foreign", lambda _: True)
        yield root


@contextmanager
def ntfs_disk(parent, options="ignore_case"):
    """Yield the mount point of a new NTFS image."""
    if os.geteuid() or not (shutil.which("lowntfs-3g") and shutil.which("mkntfs")):
        pytest.skip("needs root and ntfs-3g")
    image, point = parent / "image", parent / "ntfs"
    point.mkdir()
    with image.open("wb") as file:
        file.truncate(32 << 20)
    subprocess.run(["mkntfs", "-qFf", image], check=True, capture_output=True)
    if subprocess.call(["lowntfs-3g", "-o", options, image, point], stderr=subprocess.DEVNULL):
        pytest.skip("needs permission to mount")
    try:
        yield point
    finally:
        subprocess.run(["umount", "--lazy", point], check=True)
