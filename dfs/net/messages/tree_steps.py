"""Requests that copy a large tree, or set its replication factor, in bounded steps.

Each step is atomic, and covers the entries that follow the relative path `after` in depth-first order. The client
starts with an empty `after`, and repeats the request with the `after` of each reply while `has_more` is set.
"""

from __future__ import annotations

from dfs.net.messages.base import Message, Mutation, message


@message(0x0758)
class CopyStep(Mutation, frozen=True, array_like=True):
    """Copy the next entries of the directory `source` into `target`, sharing their chunks. Reply: TreeStepReply.

    The first step checks that the whole tree fits, and creates `target`. `inode` is the inode that `source` must have.
    """

    source: str
    target: str
    inode: int
    after: str = ""


@message(0x0759)
class SetReplicationStep(Mutation, frozen=True, array_like=True):
    """Set the replication goal of the next files below a directory, which must have `inode`. Reply: TreeStepReply."""

    path: str
    replication: int
    inode: int
    after: str = ""
    is_raise_only: bool = False  # files with a higher goal keep it; requires feature level 6


@message(0x075A)
class TreeStepReply(Message, frozen=True, array_like=True):
    file_count: int  # of this step
    after: str
    has_more: bool


@message(0x075B)
class RaiseRetainedStep(Mutation, frozen=True, array_like=True):
    """Raise the replication goal of the next files in snapshots, in the trash or unlinked. Reply: TreeStepReply.

    For a live `path`, these are the snapshots of the directories at and below it, and what was deleted there. A path in
    a snapshot stands for itself. No goal is lowered, or raised above what the cluster can hold. `after` is opaque.
    Requires feature level 6.
    """

    path: str
    replication: int
    after: str = ""
