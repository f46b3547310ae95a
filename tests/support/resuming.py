"""Resumable transfers of one file in this process, whose steps are so short that each piece is saved at once."""

from unittest import mock

import pytest

from dfs.sync.transfer import Transfer


def short_steps():
    return mock.patch("dfs.client.write.pace.STEP_S", 0.0)


class CountedTransfer(Transfer):
    """Counts the bytes that move and those that need not, and calls `on_progress` with the number that has moved."""

    def __init__(self, client, on_progress=None):
        super().__init__(lambda: client, mock.Mock())
        self.moved = self.saved = 0
        self._on_progress = on_progress

    def advance(self, size):
        self.moved += size
        if self._on_progress is not None:
            self._on_progress(self.moved)

    def skip_ahead(self, size):
        self.saved += size

    def upload(self, source, path, **options):
        with short_steps():
            return self.put(source, path, **{"overwrite": True, "parents": True, **options})

    def download(self, path, target, **options):
        with short_steps():
            size = self.client.stat(path).size
            return self.get(path, size, target, **{"overwrite": True, "preserve": False, **options})


def interrupt(client, direction, *arguments, after, **options):
    """Run `CountedTransfer.upload` or `download`, and press Ctrl-C once more than `after` bytes have moved."""

    def check(moved):
        if moved > after:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        getattr(CountedTransfer(client, check), direction)(*arguments, **options)
