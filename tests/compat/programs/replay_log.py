"""Replay logs with whichever release is importable: msgpack logs on standard input, results on standard output.

The argument is `checkpoint` for each log's final checkpoint, or `checksums` for the checksum after every entry.
"""

import sys

import msgspec

from dfs.master.raft_state import MasterState


def checkpoint(entries: list[bytes]) -> list[bytes]:
    state = MasterState()
    for entry in entries:
        state.apply_encoded(entry)
    return list(state.dump())


def checksums(entries: list[bytes]) -> list[str]:
    from dfs.raft.storage.origin import digest_of

    state, found = MasterState(), []
    for entry in entries:
        state.apply_encoded(entry)
        found.append(digest_of(state.canonical_dump()))
    return found


if __name__ == "__main__":
    replay = {"checkpoint": checkpoint, "checksums": checksums}[sys.argv[1]]
    logs = msgspec.msgpack.decode(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgspec.msgpack.encode([replay(entries) for entries in logs]))
