"""What the uncommitted changes of an open file have been through, which their next commit must take into account.

Only dfs.mount.commit.machine sets the fields, and it resets them when the changes are committed or discarded. The
package's docstring defines the terms. No I/O.
"""

from typing import Final, NamedTuple

from dfs.mount.layout import Layout


class History(NamedTuple):
    """Two independent groups of facts: about failed attempts, and about a delayed truncation. Usually none is set."""

    # --- failed attempts ------------------------------------------------------------------------------------

    # The largest size that a failed attempt may have given the file. If 100 bytes were sent in vain, and the program
    # then truncates to 10, the retry must remove the 90 that may have been stored after all.
    tried_size: int = 0
    # An attempt has failed in a way that does not rule out a new revision, such as a timeout.
    is_uncertain: bool = False
    # An attempt has failed while the writers held a lock.
    is_guarded: bool = False
    # Since an attempt failed, another client has written, and its revision has become the base.
    is_overtaken: bool = False
    # The program got an error for a truncation that is still among the changes. A retry applies that truncation only if
    # nobody has changed the file.
    is_cut_refused: bool = False

    # --- a delayed truncation -------------------------------------------------------------------------------
    # Its commit removes what the file held when the program emptied it. What other clients have appended since is kept,
    # and moves behind the new data. `old_layout` or `empty_revision` tells the masters where "since" begins.

    # The file had data: this revision, with its extents.
    old_layout: Layout | None = None
    # The file had no data left to remove: the number of that empty revision.
    empty_revision: int = 0
    # The truncation was committed alone, and has kept appends of others: its result. It is then committed once more
    # with the new data, to move them. The extents are those of the appends if this mount had to copy them; else none.
    stored_truncation: Layout | None = None
    # The masters can no longer tell old bytes from new ones, and no writer is left to get an error. The truncation then
    # removes the old extents. Old bytes survive it if another client has stored them again, in a new extent.
    may_keep_old: bool = False


NO_HISTORY: Final = History()
