"""The conditions on which a file's commit depends. Pure; an answer holds for as long as the layers stay locked.

Each rule reads two things. dfs.mount.commit defines the terms.

- `state`: the `phase` (NORMAL; FAILED; LATE, which is failed and closed; or STALE), and the `history` of failed
  attempts and delayed truncations. dfs.mount.commit.history describes its fields.
- `layers`: from the bottom, the committed revision `base`, the `frozen` ranges that a commit is sending, the `dirty`
  ranges written since, and `appended` data. `oldest_ranges` is the layer on the base, and so the next to be committed.
  `has_ranges` covers writes at offsets and truncations, `has_writes` also appends, and `written` counts their bytes.
"""

from dfs.mount.commit.rules.conflicts import hides_revision, is_rewrite, is_superseded, may_follow, yielding, yields_to
from dfs.mount.commit.rules.sending import changes_to_send, may_include_access, must_keep, only_adds
from dfs.mount.commit.rules.truncations import (
    extends_late_changes,
    has_uncommitted_cut,
    is_cut_stored,
    may_cancel_rewrite,
    may_delay_truncation,
    may_relax_truncation,
    may_undo_truncation,
    precedes_appends,
    removes_stored_bytes,
)

__all__ = [
    "changes_to_send",
    "extends_late_changes",
    "has_uncommitted_cut",
    "hides_revision",
    "is_cut_stored",
    "is_rewrite",
    "is_superseded",
    "may_cancel_rewrite",
    "may_delay_truncation",
    "may_follow",
    "may_include_access",
    "may_relax_truncation",
    "may_undo_truncation",
    "must_keep",
    "only_adds",
    "precedes_appends",
    "removes_stored_bytes",
    "yielding",
    "yields_to",
]
