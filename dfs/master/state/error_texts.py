"""The templates of the state machine's errors that are rendered in more than one way.

dfs.master.state.old_formats.level1_errors renders the same arguments in the wording of feature level 1. A template
can be reworded freely, as long as it keeps its arguments. The caller quotes paths with `dfs.paths.shown`.
"""

from typing import Final, NamedTuple

from dfs.errors import Template
from dfs.rules.formatting import size_text


class Size(NamedTuple):
    """A size in a phrase. `{name:unit}` renders it as 10.0 MiB, and `{name}` in bytes, as feature level 1 requires."""

    size: int
    phrase: str = "{}"

    def __format__(self, form: str) -> str:
        return self.phrase.format(size_text(self.size) if form == "unit" else self.size)


# --- paths and trees ------------------------------------------------------------------------------

ALREADY_EXISTS: Final = Template("{path} already exists")
NEEDS_OVERWRITE: Final = Template("{path} already exists; use overwrite to replace it")
NOT_REPLACEABLE: Final = Template("{path} already exists; only a file can be replaced, and only by a file")
NEEDS_CREATE: Final = Template("{path} does not exist; use create to create it")
PARENT_IS_FILE: Final = Template("{path}: the parent of {name} is a file")
NOT_EMPTY: Final = Template("{path} is not empty; rm -r removes it with its contents")
REMOVING_DIRECTORY: Final = Template("{path} is a directory; rm -r removes it with its contents")
COPYING_DIRECTORY: Final = Template("{path} is a directory; cp -r copies it with its contents")
REVISION_GONE: Final = Template("{path} changed: it no longer has version {version}")
REVISION_DIFFERS: Final = Template("{path} changed: expected version {expected}, found {version}")
SUBTREE_TOO_LARGE: Final = Template(
    "{path} has {file_count} files and {directory_count} directories, more than the limit of {limit} per command; run "
    "the command on each subdirectory"
)
SUBTREE_TOO_FRAGMENTED: Final = Template(
    "{path} has {count} extents, more than the limit of {limit} per command; run the command on each subdirectory"
)
TOO_MANY_NODES: Final = Template(
    "the file system would exceed its limit of {limit} files and directories, including the trash, which holds "
    "{held}; delete some files, and have an administrator run `dfs trash empty`"
)
TOTAL_SIZE_EXCEEDED: Final = Template(
    "the file system would exceed its limit of {limit} bytes, including replicas and the trash, which holds {held}; "
    "delete some files, and have an administrator run `dfs trash empty`"
)

# --- the trash ------------------------------------------------------------------------------------

UNKNOWN_TRASH_ENTRY: Final = Template("entry {trash_id} is not in the trash")
ENTRY_NOT_IN_TRASH: Final = Template("{path}: entry {trash_id} is not in the trash")
NOT_IN_TRASH: Final = Template("{path} is not in the trash")

# --- file content ---------------------------------------------------------------------------------

TOO_MANY_FILES: Final = Template("request has {count} files, the limit is {limit}; split it")
REQUEST_TOO_LARGE: Final = Template("request has {count} {what}, the limit is {limit}; append the rest")
APPEND_TOO_FRAGMENTED: Final = Template(
    "{path} has {held} extents and would exceed the limit of {limit}; merge them with `dfs compact`, or append larger "
    "blocks"
)
TOO_MANY_EXTENTS: Final = Template(
    "{path} would have {count} extents, the limit is {limit}; merge them with `dfs compact`"
)
BAD_TRUNCATION: Final = Template(
    "cannot truncate {path} from {size} to {new_size} bytes: the size must not be negative, and extending a file "
    "requires feature level 2"
)
BAD_WRITE_OFFSET: Final = Template(
    "cannot write to {path} ({size} bytes) at offset {offset}: the offset must not be negative, and writing past the "
    "end requires feature level 2"
)
BAD_MERGE: Final = Template("merging extents requires an expected version and a range within the file")
BAD_SOURCE_COUNT: Final = Template("concat takes 1 to {limit} source files, got {count}")
DUPLICATE_SOURCE: Final = Template(
    "concat sources must differ from each other and from the target; use cp to repeat a file"
)

# --- the chunks of a commit -----------------------------------------------------------------------

DUPLICATE_HANDLE: Final = Template("duplicate chunk handle in request")
BAD_CHUNK_INDEX: Final = Template("an extent refers to chunk index {number}, but the request has {count} chunks")
EXTENT_OUTSIDE_CHUNK: Final = Template("extent [{offset}, +{length}) is not within its chunk of {chunk_length} bytes")
UNUSED_CHUNK: Final = Template("request contains a chunk that no extent refers to")
CHUNK_EXISTS: Final = Template("chunk {handle} already exists; handles cannot be reused, so allocate a new one")
CHUNK_EXPIRED: Final = Template(
    "chunk {handle} was not committed within {seconds:g} s of its allocation, so its replicas may have been deleted; "
    "write the data again, over a faster connection or in smaller files"
)
CHUNK_ABANDONED: Final = Template(
    "chunk {handle} was abandoned because its writer was unresponsive for minutes (suspended host or network outage), "
    "so its replicas may have been deleted; write the data again"
)
BAD_CHUNK_LENGTH: Final = Template("chunk {handle} must have 1 to {limit} bytes, got {chunk_length}")
BAD_INLINE_CHUNK: Final = Template(
    "inline chunk {handle} has {size} bytes and {servers} servers; expected {chunk_length} bytes (at most {limit}) "
    "and no servers"
)
INLINE_MEMORY_FULL: Final = Template(
    "inline chunks have reached the masters' limit of {limit} bytes; write the data to chunk servers"
)
BAD_SERVER_COUNT: Final = Template("chunk {handle} must be on 1 to {limit} servers, got {servers}")
DUPLICATE_SERVER: Final = Template("chunk {handle} lists the same server twice")

# --- snapshots ------------------------------------------------------------------------------------

SNAPSHOT_READ_ONLY: Final = Template(
    "{path} is a snapshot and is read-only; remove it with `dfs snapshot rm`, or roll back to it with `dfs snapshot "
    "restore`"
)
INSIDE_SNAPSHOT: Final = Template(
    "{path} is in a snapshot and is read-only; copy it out with `dfs cp`, or restore it with `dfs snapshot restore`"
)
SNAPSHOT_OF_FILE: Final = Template("{path} is a file; only directories have snapshots (cp copies a file at no cost)")
TOO_MANY_SNAPSHOTS: Final = Template("the cluster has reached its limit of {limit} snapshots; remove some")
SNAPSHOTS_TOO_LARGE: Final = Template("snapshots would exceed their total limit of {limit} bytes; remove some")
RESTORE_LOSES_SNAPSHOTS: Final = Template(
    "{path} cannot be restored: {inner} has its own snapshots, which would be lost; remove them first, or restore the "
    "other entries individually"
)
NO_SAFETY_SNAPSHOT: Final = Template(
    "{path} is in a directory with {count} entries, more than the {limit} that allow an automatic safety snapshot; "
    "run `dfs snapshot create` first, then restore with --no-safety"
)
HAS_SNAPSHOTS: Final = Template(
    "{path} cannot be {verb}: {first} has snapshots; list them with `dfs snapshot ls` and remove them with `dfs "
    "snapshot rm`"
)

# --- quotas ---------------------------------------------------------------------------------------

BAD_NAME_QUOTA: Final = Template("name quota must be between 1 and {limit}, or 0 for no limit, got {names}")
BAD_SPACE_QUOTA: Final = Template(
    "space quota must be between 1 and {limit} bytes, or 0 for no limit, got {stored_size}"
)
TOO_MANY_QUOTAS: Final = Template("the cluster has reached its limit of {limit} quotas; clear some")
NAME_QUOTA_EXCEEDED: Final = Template(
    "the quota of {path} is {limit} files and directories; {used} are used, {names} more are needed{versions}. Remove "
    "some (the trash does not count), or have an administrator raise the quota: dfs quota set --names N {argument}"
)
SPACE_QUOTA_EXCEEDED: Final = Template(
    "the quota of {path} is {limit:unit} with all replicas; {used:unit} are used{kept:unit}, {stored_size:unit} "
    "more are needed{versions}. Remove some files (the trash does not count), or have an administrator raise the "
    "quota: dfs quota set --bytes SIZE {argument}"
)
