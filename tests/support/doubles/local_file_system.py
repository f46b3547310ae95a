"""Makes the local file system behave like one with fewer features."""

import os

import pytest


def without_unnamed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make O_TMPFILE fail, as on NFS."""
    real = os.open

    def refuse(path: str, flags: int, *rest: int, **more: int) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(95, "Operation not supported")
        return real(path, flags, *rest, **more)

    monkeypatch.setattr(os, "open", refuse)
