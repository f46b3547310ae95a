"""The truncations and failed commits that the next commit of an open file must take into account. No I/O."""

from typing import Final, NamedTuple

from dfs.mount.layout import Layout


class History(NamedTuple):
    """What the uncommitted changes of a file have been through. It ends when they are committed or discarded."""

    # The largest size that a failed attempt may have given the file. If the program has truncated the file since, that
    # excess must be removed again.
    tried_size: int = 0
    # The revision that the changes have truncated to size 0. Data that was stored since then is kept.
    emptied: Layout | None = None
    # The program got an error for the truncation, which therefore applies only if the file is unchanged.
    is_cut_refused: bool = False
    # A failed attempt depended on a lock.
    is_guarded: bool = False
    # The revision that the program has emptied, if there is nothing left to remove. The changes still precede what was
    # appended since.
    empty_revision: int = 0
    # A failed attempt may have made a revision after the base.
    is_uncertain: bool = False
    # A truncation without data may miss old bytes that another client's commit has copied.
    may_keep_old: bool = False
    # The base has moved to another client's revision since an attempt failed.
    is_overtaken: bool = False
    # The result of the truncation, if that was committed ahead of the writes and has kept data of other clients. It has
    # extents only if the mount has copied appends itself, which the masters take for a put.
    truncated: Layout | None = None


NO_HISTORY: Final = History()
