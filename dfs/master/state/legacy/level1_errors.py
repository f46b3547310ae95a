"""The frozen error text of feature level 1.

The session table stores error replies. At feature level 1 their encoded size counts towards
`sessions.RESULTS_SIZE_MAX`, which decides whether a later call is applied. Masters of different releases must therefore
store identical text at that level, or they could diverge during a rolling upgrade or when they replay an old log.
From level 2 on, results have a nominal size and their text may change freely.

When you reword an error that a client mutation can raise at level 1, including those of `dfs.paths`, add or update its
entry in `TEMPLATES`. Never change the level 1 text of an entry.
"""

from __future__ import annotations

import re
from functools import cache
from string import Formatter
from typing import Final

from dfs.feature_level import LEVEL_FIRST

# What a field of a current template matches, by its conversion. A path cannot imitate the text around its field.
_FIELD_PATTERNS: Final = {
    "r": r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")…?""",  # a path quoted by `namespace.shown`
    "s": r".*",  # a shell word at the end of the message
    None: r"[\w ,.+-]*?",  # a number, an ID or plain words
}

# (current template, level 1 template)
TEMPLATES: Final = (
    (
        (
            "{path!r} is a snapshot and is read-only; remove it with `dfs snapshot rm`, or roll back to it with `dfs "
            "snapshot restore`"
        ),
        (
            "{path} is a snapshot, which never changes; `dfs snapshot rm` removes it as a whole, `dfs snapshot "
            "restore` goes back to it"
        ),
    ),
    (
        (
            "{path!r} is in a snapshot and is read-only; copy it out with `dfs cp`, or restore it with `dfs snapshot "
            "restore`"
        ),
        (
            "{path} is in a snapshot, which never changes; copy it out of there (cp), or bring it back: `dfs snapshot "
            "restore`"
        ),
    ),
    (
        "{path!r}: the parent of {name!r} is a file",
        "{path}: what is before {name} is a file",
    ),
    (
        "{path!r} already exists",
        "{path} exists already",
    ),
    (
        "{path!r} is not empty; rm -r removes it with its contents",
        "{path} is not empty; rm -r removes it with all that is in it",
    ),
    (
        "{path!r} is a directory; rm -r removes it with its contents",
        "{path} is a directory; rm -r removes it with all that is in it",
    ),
    (
        "{path!r} is a directory; cp -r copies it with its contents",
        "{path} is a directory; cp -r copies it with all that is in it",
    ),
    (
        "entry {trash_id} is not in the trash",
        "entry {trash_id} is not in the trash (any more)",
    ),
    (
        (
            "{path!r} has {file_count} files and {directory_count} directories, more than the limit of {limit} per "
            "command; run the command on each subdirectory"
        ),
        (
            "{path} holds {file_count} files and {directory_count} directories, more than the {limit} that one "
            "command may touch; do it for its subdirectories one by one"
        ),
    ),
    (
        (
            "{path!r} has {count} extents, more than the limit of {limit} per command; run the command on each "
            "subdirectory"
        ),
        (
            "{path} holds {count} extents, more than the {limit} that one command may touch; do it for its "
            "subdirectories one by one"
        ),
    ),
    (
        "{path!r} already exists; only a file can be replaced, and only by a file",
        "{path} exists already; only a file can be replaced, and only by a file",
    ),
    (
        "{path!r} already exists; use overwrite to replace it",
        "{path} exists already; replacing it must be asked for (overwrite)",
    ),
    (
        "request has {count} files, the limit is {limit}; split it",
        "a call brings {count} files, the limit is {limit}; call again",
    ),
    (
        "{path!r} changed: it no longer has version {version}",
        "{path} changed: it has no longer version {version}",
    ),
    (
        "{path!r} does not exist; use create to create it",
        "{path} does not exist; creating it must be asked for (create)",
    ),
    (
        (
            "{path!r} has {held} extents and would exceed the limit of {limit}; merge them with `dfs compact`, or "
            "append larger blocks"
        ),
        (
            "{path} has {held} extents and would get over {limit}; put it anew (get, then put) to merge its extents, "
            "or append larger pieces"
        ),
    ),
    (
        "request has {count} {what}, the limit is {limit}; append the rest",
        "a call brings {count} {what}, the limit is {limit}; append the rest",
    ),
    (
        "duplicate chunk handle in request",
        "a chunk handle stands twice in one call",
    ),
    (
        "an extent refers to chunk index {number}, but the request has {count} chunks",
        "an extent names chunk number {number} of {count}",
    ),
    (
        "extent [{offset}, +{length}) is not within its chunk of {chunk_length} bytes",
        "extent [{offset}, +{length}) leaves its chunk of {chunk_length} bytes",
    ),
    (
        "request contains a chunk that no extent refers to",
        "a chunk of the call is not used by any of its extents",
    ),
    (
        "chunk {handle} already exists; handles cannot be reused, so allocate a new one",
        "chunk {handle} is known already; handles are never reused: allocate a new one",
    ),
    (
        (
            "chunk {handle} was not committed within {seconds} s of its allocation, so its replicas may have been "
            "deleted; write the data again, over a faster connection or in smaller files"
        ),
        (
            "chunk {handle} was allocated longer ago than uncommitted chunks are kept, {seconds} s: its replicas may "
            "be gone; store the bytes again, over a faster connection or in smaller files"
        ),
    ),
    (
        (
            "chunk {handle} was abandoned because its writer was unresponsive for minutes (suspended host or network "
            "outage), so its replicas may have been deleted; write the data again"
        ),
        (
            "chunk {handle} was given up: its writer was not heard for minutes (a suspended computer, a network that "
            "was down), and its replicas may be gone; store the bytes again"
        ),
    ),
    (
        "chunk {handle} must have 1 to {limit} bytes, got {chunk_length}",
        "chunk {handle} has {chunk_length} bytes; 1 to {limit} are possible",
    ),
    (
        (
            "inline chunk {handle} has {size} bytes and {servers} servers; expected {chunk_length} bytes (at most "
            "{limit}) and no servers"
        ),
        (
            "chunk {handle} comes with {size} bytes and {servers} servers; {chunk_length} and none are possible, and "
            "at most {limit} bytes"
        ),
    ),
    (
        "inline chunks have reached the masters' limit of {limit} bytes; write the data to chunk servers",
        "the masters keep as many small chunks as they may, {limit} bytes; store the bytes on chunk servers",
    ),
    (
        "chunk {handle} must be on 1 to {limit} servers, got {servers}",
        "chunk {handle} is on {servers} servers; 1 to {limit} are possible",
    ),
    (
        "chunk {handle} lists the same server twice",
        "chunk {handle} is said to be twice on one server",
    ),
    (
        (
            "cannot truncate {path!r} from {size} to {new_size} bytes: the size must not be negative, and extending a "
            "file requires feature level 2"
        ),
        "{path} has {size} bytes and cannot be cut to {new_size}: files have no holes; append to make it longer",
    ),
    (
        "{path!r} changed: expected version {expected}, found {version}",
        "{path} changed: it has version {version}, {expected} was expected; look again",
    ),
    (
        (
            "cannot write to {path!r} ({size} bytes) at offset {offset}: the offset must not be negative, and writing "
            "past the end requires feature level 2"
        ),
        (
            "{path} has {size} bytes; bytes at {offset} would leave a gap, and files have no holes: write from an "
            "offset up to its size"
        ),
    ),
    (
        "merging extents requires an expected version and a range within the file",
        "extents can only be merged within a file, of a version that is given",
    ),
    (
        "concat takes 1 to {limit} source files, got {count}",
        "{count} files are to be joined; 1 to {limit} go in one call",
    ),
    (
        "concat sources must differ from each other and from the target; use cp to repeat a file",
        "a file is named twice; each can be joined once, and not to itself (cp makes a copy)",
    ),
    (
        "{path!r} would have {count} extents, the limit is {limit}; merge them with `dfs compact`",
        "{path} would get {count} extents, the limit is {limit}; merge them first: `dfs compact`",
    ),
    (
        "{path!r} is a file; only directories have snapshots (cp copies a file at no cost)",
        "{path} is a file; only directories have snapshots (cp keeps a file at no cost)",
    ),
    (
        "the cluster has reached its limit of {limit} snapshots; remove some",
        "there are {limit} snapshots, the most there can be; remove some",
    ),
    (
        "snapshots would exceed their total limit of {limit} bytes; remove some",
        "the snapshots would show more than {limit} bytes; remove some",
    ),
    (
        (
            "{path!r} cannot be restored: {inner!r} has its own snapshots, which would be lost; remove them first, or "
            "restore the other entries individually"
        ),
        (
            "{path} cannot be restored: {inner} in it has snapshots of its own, which would go; remove them first, or "
            "restore the other entries one by one"
        ),
    ),
    (
        (
            "{path!r} is in a directory with {count} entries, more than the {limit} that allow an automatic safety "
            "snapshot; run `dfs snapshot create` first, then restore with --no-safety"
        ),
        (
            "{path} is in a directory of {count} entries, over {limit}: keep the present by `dfs snapshot create` "
            "first, then restore with --no-safety"
        ),
    ),
    (
        "name quota must be between 1 and {limit}, or 0 for no limit, got {names}",
        "a quota of {names} names is not possible; 1 to {limit} are, 0 lifts it",
    ),
    (
        "space quota must be between 1 and {limit} bytes, or 0 for no limit, got {stored_size}",
        "a quota of {stored_size} bytes is not possible; 1 to {limit} are",
    ),
    (
        "the cluster has reached its limit of {limit} quotas; clear some",
        "{limit} directories have a quota, the most that can; clear some",
    ),
    (
        (
            "the quota of {path!r} is {limit} files and directories; {used} are used, {names} more are needed. Remove "
            "some (the trash does not count), or have an administrator raise the quota: dfs quota set --names N "
            "{argument!s}"
        ),
        (
            "the quota of {path} is {limit} files and directories; {used} are there, {names} more are wanted. Remove "
            "some (what is in the trash does not count), or have the quota raised: dfs quota set --names N {path}"
        ),
    ),
    (
        (
            "the quota of {path!r} is {limit} bytes with all replicas; {used} are used{kept}, {stored_size} more are "
            "needed. Remove some files (the trash does not count), or have an administrator raise the quota: dfs "
            "quota set --bytes SIZE {argument!s}"
        ),
        (
            "the quota of {path} is {limit} bytes with all replicas; {used} are used{kept}, {stored_size} more are "
            "wanted. Remove some files (what is in the trash does not count), or have the quota raised: dfs quota set "
            "--bytes SIZE {path}"
        ),
    ),
    (
        (
            "the file system would exceed its limit of {limit} files and directories, including the trash, which "
            "holds {held}; delete some files, and have an administrator run `dfs expunge`"
        ),
        (
            "the file system and its trash hold {limit} files and directories, the most they can; delete some files "
            "and empty the trash"
        ),
    ),
    (
        (
            "the file system would exceed its limit of {limit} bytes, including replicas and the trash, which holds "
            "{held}; delete some files, and have an administrator run `dfs expunge`"
        ),
        (
            "the file system would hold more than {limit} bytes with its copies and trash; delete some files and "
            "empty the trash"
        ),
    ),
    (
        (
            "{path!r} cannot be {verb}: {first!r} has snapshots; list them with `dfs snapshot ls` and remove them "
            "with `dfs snapshot rm`"
        ),
        (
            "{path} cannot be {verb}: {first} has snapshots, which would go with it; remove them first: `dfs snapshot "
            "ls`, `dfs snapshot rm`"
        ),
    ),
    (
        "{path!r}: entry {trash_id} is not in the trash",
        "{path}: entry {trash_id} is in the trash (any more)",
    ),
    (
        "{path!r} is not in the trash",
        "{path}: nothing deleted from it is in the trash (any more)",
    ),
)


def stored_text(text: str, level: int) -> str:
    """Return the error text that the session table must store for `text` at this feature level."""
    if level == LEVEL_FIRST:
        for pattern, template in _patterns():
            if match := pattern.fullmatch(text):
                return template.format_map(match.groupdict())
    return text


@cache
def _patterns() -> list[tuple[re.Pattern[str], str]]:
    return [(_compile(current), frozen) for current, frozen in TEMPLATES]


def _compile(template: str) -> re.Pattern[str]:
    pattern = ""
    for literal, field, _, conversion in Formatter().parse(template):
        pattern += re.escape(literal)
        if field:
            pattern += f"(?P<{field}>{_FIELD_PATTERNS[conversion]})"
    return re.compile(pattern)
