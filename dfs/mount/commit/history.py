"""What the next commit of an open file must know about its failed attempts and its delayed truncation. No I/O.

A truncation to size 0 is *delayed*: it is committed together with the data that follows it. Other clients may append
in between. The commit must keep their bytes, after the new data, so it must know which revision the program emptied.
In this example, revision 5 of `f` contains "old":

| Step | Stored content | History |
| --- | --- | --- |
| 1. A program runs `> f`. | "old" | `old_layout` is revision 5. |
| 2. Another client appends "log". | "oldlog" | Unchanged. |
| 3. The program writes "new". | "oldlog" | Unchanged. |
| 4. The commit replaces the bytes of revision 5. | "newlog" | Reset. |

There are two variations, with the same result:

- Revision 5 is empty. Step 1 then sets `empty_revision` to 5 instead, and step 4 only inserts "new" before "log".
- A commit starts before step 3 and ends after it. It has only the truncation, and leaves "log". That revision becomes
  `stored_truncation`, and step 4 inserts "new" before "log".

Only dfs.mount.commit.machine sets the fields. It resets them when the changes are committed or discarded.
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
    # An attempt has failed while the writers held a file lock, which another client may hold by now.
    is_guarded: bool = False
    # Since an attempt failed, another client has written, and the changes now lie on top of that client's revision.
    is_overtaken: bool = False
    # The program got an error for a truncation that is still among the changes. A retry applies that truncation only if
    # nobody has changed the file.
    is_cut_refused: bool = False

    # --- a delayed truncation -------------------------------------------------------------------------------

    # The revision that the program has emptied, with its extents, if that revision has data.
    old_layout: Layout | None = None
    # The number of that revision if it has no data; otherwise 0. `machine.TruncatingBehindCommit` also uses this field,
    # for a second truncation to size 0, and only then can the revision have data.
    empty_revision: int = 0
    # The revision that the truncation has made without the new data. It has only the appends of other clients. Its
    # extents are listed only if this mount had to copy those appends (`truncation.by_extents`).
    stored_truncation: Layout | None = None
    # The masters can no longer tell old bytes from new ones, and no writer is left to get an error. The truncation then
    # removes the old extents. Old bytes survive it if another client has stored them again, in a new extent.
    may_keep_old: bool = False


NO_HISTORY: Final = History()
