"""A disk that a test can unmount and mount again."""

import subprocess
from contextlib import contextmanager

import pytest


class Disk:
    """The directory `content`, which a bind mount makes appear at `point`."""

    def __init__(self, content, point):
        self.content, self.point = content, point

    def mount(self):
        if subprocess.call(["mount", "--bind", self.content, self.point], stderr=subprocess.DEVNULL):
            pytest.skip("needs permission to mount")

    def unmount(self):
        subprocess.run(["umount", "--lazy", self.point], check=True)


@contextmanager
def mountable_disk(parent):
    """Yield a disk that is mounted at `parent`/mnt."""
    disk = Disk(parent / "disk", parent / "mnt")
    disk.content.mkdir(mode=0o700)
    disk.point.mkdir()
    disk.mount()
    try:
        yield disk
    finally:
        subprocess.call(["umount", "--lazy", disk.point], stderr=subprocess.DEVNULL)
