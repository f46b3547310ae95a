"""Requests that copy a large tree, or set its replication factor, in bounded steps.

Each step is atomic, and covers the entries that follow the relative path `after` in depth-first order. The client
starts with an empty `after`, and repeats the request with the `after` of each reply while `has_more` is set.
"""

from typing import Final

from dfs.net.messages.base import Message, Mutation, message

COPIED_LINKS_MAX: Final = 4_000  # names of files with hard links per `Copy` or `CopyStep` with `preserve`


@message(0x0758)
class CopyStep(Mutation, frozen=True, array_like=True):
    """Copy the next entries of the directory `source` into `target`, sharing their chunks. Reply: TreeStepReply.

    The first step checks that the whole tree fits, and creates `target`. `inode` is the inode that `source` must have.

    With `preserve`, as in `Copy`, the steps leave out the files that have hard links, and list them in a CopyStepReply.
    After the last one, the client sends their relative paths in `links`, one group for each file. Such a step copies
    the first groups, and its `file_count` is their number. Names that are no longer files are skipped.
    """

    source: str
    target: str
    inode: int
    after: str = ""
    preserve: bool = False
    links: tuple[tuple[str, ...], ...] = ()


@message(0x0759)
class SetReplicationStep(Mutation, frozen=True, array_like=True):
    """Set the replication goal of the next files below a directory, which must have `inode`. Reply: TreeStepReply."""

    path: str
    replication: int
    inode: int
    after: str = ""
    is_raise_only: bool = False  # files with a higher goal keep it


@message(0x075A)
class TreeStepReply(Message, frozen=True, array_like=True):
    file_count: int  # of this step
    after: str
    has_more: bool


@message(0x075C)
class CopyStepReply(TreeStepReply, frozen=True, array_like=True):
    linked: tuple[tuple[str, str], ...]  # (opaque identity of the file, relative path) of each name that was left out


@message(0x075B)
class RaiseRetainedStep(Mutation, frozen=True, array_like=True):
    """Raise the replication goal of the next files in snapshots, in the trash or unlinked. Reply: TreeStepReply.

    For a live `path`, these are the snapshots of the directories at and below it, and what was deleted there. A path in
    a snapshot stands for itself. No goal is lowered, or raised above what the cluster can hold. `after` is opaque.
    """

    path: str
    replication: int
    after: str = ""
