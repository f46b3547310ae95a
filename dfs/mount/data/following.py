"""Moves the base of an open file to the revisions that the masters report. It makes no request.

Replies can arrive out of order, so each status is compared with the base, the committed revision on which the
uncommitted changes lie:

| The status has | Effect |
| --- | --- |
| The same revision, and a later ctime | Its attributes replace those of the base. |
| A later revision | It becomes the base if the changes allow that (`rules.may_follow`). Otherwise it is *ahead*. |
| An earlier revision | It is an old reply, unless it shows that the masters were restored. |
"""

from msgspec import structs

from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.freshness import Freshness
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import machine, rules
from dfs.mount.commit.file_commit import Commit
from dfs.mount.data.reader import Reader
from dfs.mount.status import is_set_back, revision_of
from dfs.net.parts import FileStatus


class Follower:
    """Keeps the base of one `Content` current. An argument `commit` is None if nothing has changed the file."""

    def __init__(self, node: Node, layers: Layers, reader: Reader, freshness: Freshness, asked_s: float) -> None:
        self._node = node
        self._layers = layers
        self._reader = reader
        self._freshness = freshness
        self.confirmed_s = asked_s  # the time of the last request whose reply has confirmed the base

    def update_unchecked(
        self, commit: Commit | None, status: FileStatus, asked_s: float, *, before: FileStatus | None, is_own: bool
    ) -> None:
        """Apply a status that was requested at `asked_s`, when the base was `before`.

        `is_own`: it is the reply to a change by this mount.
        """
        layers = self._layers
        assert layers.lock.locked()
        base = layers.base
        revision = revision_of(status)
        is_newer = revision > revision_of(base)
        # The base was already known when this was requested, so an earlier revision means that the masters went back.
        is_restored = before is base and revision < revision_of(base) and not layers.has_changes

        self._reader.newest_revision = max(self._reader.newest_revision, status.version)
        if status.ctime_us != base.ctime_us or status.link_count != base.link_count:
            self._take_attributes(commit, status, asked_s, is_own=is_own)

        if is_restored or (is_newer and self._may_follow(commit, status)):
            self._follow(commit, status)
        elif is_newer or layers.ahead is not None:
            # The base keeps its content, but gets the mode and owner of the revision that is ahead. That is repeated
            # after an older status, because `_take_attributes` may just have overwritten them.
            layers.follow_access(status)

        if revision <= revision_of(layers.base):
            self.confirmed_s = max(self.confirmed_s, asked_s)

    def _take_attributes(self, commit: Commit | None, status: FileStatus, asked_s: float, *, is_own: bool) -> None:
        """Give the base all attributes of a later status of its revision, or else only the link count."""
        layers = self._layers
        base = layers.base
        is_later = status.ctime_us > base.ctime_us
        if is_set_back(status.ctime_us, base.ctime_us):  # the cluster's clock was reset, so go by the request times
            is_later = is_own or (asked_s >= self.confirmed_s and self._freshness.is_latest(asked_s, self._node))
        if is_later and revision_of(status) == revision_of(base):
            layers.base = status
            if commit is not None:
                commit.journal.save_state()
        elif status.link_count != base.link_count and (is_later or status.ctime_us == base.ctime_us):
            # Any status that is no older supplies the count, even if its revision cannot become the base.
            layers.base = structs.replace(base, link_count=status.link_count)

    def _may_follow(self, commit: Commit | None, status: FileStatus) -> bool:
        return commit is None or rules.may_follow(commit.state, self._layers, status, commit.yielding())

    def _follow(self, commit: Commit | None, status: FileStatus) -> None:
        if commit is None:
            self._layers.set_base(status)
            self._reader.file = None
        else:
            commit.report(machine.Followed(status))
