"""The frozen error text of feature level 1.

The session table stores error replies. At feature level 1 their encoded size counts towards
`sessions.RESULTS_SIZE_MAX`, which decides whether a later call is applied. Masters of different releases must therefore
store identical text at that level, or they could diverge during a rolling upgrade or when they replay an old log.
From level 2 on, results have a nominal size and their text may change freely.

Before you reword an error that a client mutation can raise at level 1, including those of `dfs.paths`, give it a
template, and put its present text in `LEVEL_1_TEXTS`. Never change an entry.
"""

from typing import Final

from dfs.errors import DfsError, Template
from dfs.master.state import error_texts
from dfs.master.state.levels import LEVEL_FIRST

LEVEL_1_TEXTS: Final[dict[Template, str]] = {
    error_texts.ALREADY_EXISTS: "{path} exists already",
    error_texts.NEEDS_OVERWRITE: "{path} exists already; replacing it must be asked for (overwrite)",
    error_texts.NOT_REPLACEABLE: "{path} exists already; only a file can be replaced, and only by a file",
    error_texts.NEEDS_CREATE: "{path} does not exist; creating it must be asked for (create)",
    error_texts.PARENT_IS_FILE: "{path}: what is before {name} is a file",
    error_texts.NOT_EMPTY: "{path} is not empty; rm -r removes it with all that is in it",
    error_texts.REMOVING_DIRECTORY: "{path} is a directory; rm -r removes it with all that is in it",
    error_texts.COPYING_DIRECTORY: "{path} is a directory; cp -r copies it with all that is in it",
    error_texts.REVISION_GONE: "{path} changed: it has no longer version {version}",
    error_texts.REVISION_DIFFERS: "{path} changed: it has version {version}, {expected} was expected; look again",
    error_texts.SUBTREE_TOO_LARGE: (
        "{path} holds {file_count} files and {directory_count} directories, more than the {limit} that one command "
        "may touch; do it for its subdirectories one by one"
    ),
    error_texts.SUBTREE_TOO_FRAGMENTED: (
        "{path} holds {count} extents, more than the {limit} that one command may touch; do it for its subdirectories "
        "one by one"
    ),
    error_texts.TOO_MANY_NODES: (
        "the file system and its trash hold {limit} files and directories, the most they can; delete some files and "
        "empty the trash"
    ),
    error_texts.TOTAL_SIZE_EXCEEDED: (
        "the file system would hold more than {limit} bytes with its copies and trash; delete some files and empty "
        "the trash"
    ),
    error_texts.UNKNOWN_TRASH_ENTRY: "entry {trash_id} is not in the trash (any more)",
    error_texts.ENTRY_NOT_IN_TRASH: "{path}: entry {trash_id} is in the trash (any more)",
    error_texts.NOT_IN_TRASH: "{path}: nothing deleted from it is in the trash (any more)",
    error_texts.TOO_MANY_FILES: "a call brings {count} files, the limit is {limit}; call again",
    error_texts.REQUEST_TOO_LARGE: "a call brings {count} {what}, the limit is {limit}; append the rest",
    error_texts.APPEND_TOO_FRAGMENTED: (
        "{path} has {held} extents and would get over {limit}; put it anew (get, then put) to merge its extents, or "
        "append larger pieces"
    ),
    error_texts.TOO_MANY_EXTENTS: (
        "{path} would get {count} extents, the limit is {limit}; merge them first: `dfs compact`"
    ),
    error_texts.BAD_TRUNCATION: (
        "{path} has {size} bytes and cannot be cut to {new_size}: files have no holes; append to make it longer"
    ),
    error_texts.BAD_WRITE_OFFSET: (
        "{path} has {size} bytes; bytes at {offset} would leave a gap, and files have no holes: write from an offset "
        "up to its size"
    ),
    error_texts.BAD_MERGE: "extents can only be merged within a file, of a version that is given",
    error_texts.BAD_SOURCE_COUNT: "{count} files are to be joined; 1 to {limit} go in one call",
    error_texts.DUPLICATE_SOURCE: "a file is named twice; each can be joined once, and not to itself (cp makes a copy)",
    error_texts.DUPLICATE_HANDLE: "a chunk handle stands twice in one call",
    error_texts.BAD_CHUNK_INDEX: "an extent names chunk number {number} of {count}",
    error_texts.EXTENT_OUTSIDE_CHUNK: "extent [{offset}, +{length}) leaves its chunk of {chunk_length} bytes",
    error_texts.UNUSED_CHUNK: "a chunk of the call is not used by any of its extents",
    error_texts.CHUNK_EXISTS: "chunk {handle} is known already; handles are never reused: allocate a new one",
    error_texts.CHUNK_EXPIRED: (
        "chunk {handle} was allocated longer ago than uncommitted chunks are kept, {seconds:g} s: its replicas may be "
        "gone; store the bytes again, over a faster connection or in smaller files"
    ),
    error_texts.CHUNK_ABANDONED: (
        "chunk {handle} was given up: its writer was not heard for minutes (a suspended computer, a network that was "
        "down), and its replicas may be gone; store the bytes again"
    ),
    error_texts.BAD_CHUNK_LENGTH: "chunk {handle} has {chunk_length} bytes; 1 to {limit} are possible",
    error_texts.BAD_INLINE_CHUNK: (
        "chunk {handle} comes with {size} bytes and {servers} servers; {chunk_length} and none are possible, and at "
        "most {limit} bytes"
    ),
    error_texts.INLINE_MEMORY_FULL: (
        "the masters keep as many small chunks as they may, {limit} bytes; store the bytes on chunk servers"
    ),
    error_texts.BAD_SERVER_COUNT: "chunk {handle} is on {servers} servers; 1 to {limit} are possible",
    error_texts.DUPLICATE_SERVER: "chunk {handle} is said to be twice on one server",
    error_texts.SNAPSHOT_READ_ONLY: (
        "{path} is a snapshot, which never changes; `dfs snapshot rm` removes it as a whole, `dfs snapshot restore` "
        "goes back to it"
    ),
    error_texts.INSIDE_SNAPSHOT: (
        "{path} is in a snapshot, which never changes; copy it out of there (cp), or bring it back: `dfs snapshot "
        "restore`"
    ),
    error_texts.SNAPSHOT_OF_FILE: "{path} is a file; only directories have snapshots (cp keeps a file at no cost)",
    error_texts.TOO_MANY_SNAPSHOTS: "there are {limit} snapshots, the most there can be; remove some",
    error_texts.SNAPSHOTS_TOO_LARGE: "the snapshots would show more than {limit} bytes; remove some",
    error_texts.RESTORE_LOSES_SNAPSHOTS: (
        "{path} cannot be restored: {inner} in it has snapshots of its own, which would go; remove them first, or "
        "restore the other entries one by one"
    ),
    error_texts.NO_SAFETY_SNAPSHOT: (
        "{path} is in a directory of {count} entries, over {limit}: keep the present by `dfs snapshot create` first, "
        "then restore with --no-safety"
    ),
    error_texts.HAS_SNAPSHOTS: (
        "{path} cannot be {verb}: {first} has snapshots, which would go with it; remove them first: `dfs snapshot "
        "ls`, `dfs snapshot rm`"
    ),
    error_texts.BAD_NAME_QUOTA: "a quota of {names} names is not possible; 1 to {limit} are, 0 lifts it",
    error_texts.BAD_SPACE_QUOTA: "a quota of {stored_size} bytes is not possible; 1 to {limit} are",
    error_texts.TOO_MANY_QUOTAS: "{limit} directories have a quota, the most that can; clear some",
    error_texts.NAME_QUOTA_EXCEEDED: (
        "the quota of {path} is {limit} files and directories; {used} are there, {names} more are wanted. Remove some "
        "(what is in the trash does not count), or have the quota raised: dfs quota set --names N {path}"
    ),
    error_texts.SPACE_QUOTA_EXCEEDED: (
        "the quota of {path} is {limit} bytes with all replicas; {used} are used{kept}, {stored_size} more are "
        "wanted. Remove some files (what is in the trash does not count), or have the quota raised: dfs quota set "
        "--bytes SIZE {path}"
    ),
}


def stored_text(error: DfsError, level: int) -> str:
    """Return the text that the session table must store for an error at this feature level."""
    if level == LEVEL_FIRST and error.template in LEVEL_1_TEXTS:
        return LEVEL_1_TEXTS[error.template].format_map(error.arguments)
    return error.message
