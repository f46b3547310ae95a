"""Arithmetic on the keys of an object listing, which sort by code point and contain no NUL."""

import sys


def common_prefix(key: str, prefix: str, delimiter: str) -> str:
    """Return `key` up to and including the first `delimiter` after `prefix`, or "" if it has none."""
    end = key.find(delimiter, len(prefix)) if delimiter and key.startswith(prefix) else -1
    return key[: end + len(delimiter)] if end >= 0 else ""


def successor(prefix: str) -> str | None:
    """Return the least string that is greater than all strings that begin with `prefix`, or None if there is none."""
    prefix = prefix.rstrip(chr(sys.maxunicode))
    if not prefix:
        return None
    code = ord(prefix[-1]) + 1
    return prefix[:-1] + chr(0xE000 if code == 0xD800 else code)  # surrogates cannot be encoded


def start_after(after: str, prefix: str, delimiter: str) -> str | None:
    """Return the least key that a listing may contain after the key or common prefix `after`, or None."""
    if common := common_prefix(after, prefix, delimiter):
        return successor(common) if "\0" not in common else common.partition("\0")[0] + "\x01"
    return after.partition("\0")[0] + "\x01" if after else ""
