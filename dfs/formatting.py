"""Format counts, sizes and names for messages."""

from __future__ import annotations

import shlex


def count_text(count: int, noun: str, plural: str = "") -> str:
    """Return `1 file`, `2 files`, `2 directories`; with a verb in both forms `1 is needed`, `2 are needed`."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def size_text(size: float) -> str:
    """Return a size for a sentence: 17 B, 45.3 MiB."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if size < 1024 or unit == "TiB":
            break
        size /= 1024
    return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"


def shell_quote(name: str) -> str:
    """Quote `name` as one shell word, for a command that a message suggests.

    A name with unprintable characters is written as `$'...'`, so the result is also safe to print on a terminal.
    """
    if name.isprintable():
        return shlex.quote(name)
    return "$'" + "".join(_ansi_c_escape(character) for character in name) + "'"


def _ansi_c_escape(character: str) -> str:
    if character in "\\'":
        return "\\" + character
    if character.isprintable():
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))
