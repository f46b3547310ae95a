"""The truncations and failed commits that the next commit of an open file must take into account. No I/O."""

from typing import Final, NamedTuple

from dfs.mount.layout import Layout


class History(NamedTuple):
    """What the uncommitted changes of a file have been through. It ends when they are committed or discarded.

    `tried_size` is the largest size that a failed attempt may have given the file. If the program has truncated the
    file since, that excess must be removed again. `emptied` is the revision that the changes truncated to size 0; data
    stored since then is kept. `is_cut_refused` means that the program got an error for the truncation, which therefore
    applies only if the file is unchanged. `is_guarded` means that a failed attempt depended on a lock.

    `empty_revision` is the revision that the program has emptied if there is nothing left to remove. The changes still
    precede what was appended since. `is_uncertain` means that a failed attempt may have made a revision after the base.
    `may_keep_old` allows a truncation without data to miss old bytes that another client's commit has copied.
    `is_overtaken` means that the base has moved to another client's revision since an attempt failed.

    `truncated` is the result of the truncation if that was committed ahead of the writes and has kept data of other
    clients. It has extents only if the mount has copied appends itself, which the masters take for a put.
    """

    tried_size: int = 0
    emptied: Layout | None = None
    is_cut_refused: bool = False
    is_guarded: bool = False
    empty_revision: int = 0
    is_uncertain: bool = False
    may_keep_old: bool = False
    is_overtaken: bool = False
    truncated: Layout | None = None


NO_HISTORY: Final = History()
