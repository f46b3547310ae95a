"""Runs the commits that no request waits for: those of old dirty data, and the retries for closed files.

The `Content` of an open file holds its uncommitted (*dirty*) data, and stays in the table of open files while it has
*users*, such as handles (dfs.mount.handlers.open_contents). If the commit at the last close fails, this module becomes
a user, and retries until the commit succeeds or the file is deleted.

One thread of the server calls `start_due` periodically. It also retries the saving of data that can no longer be
applied to its file (dfs.mount.commit.copies), and closes the idle writers of appends (dfs.mount.commit.appenders).
"""

from collections.abc import Callable, Iterable, Sized
from functools import partial

from dfs import errors
from dfs.mount.commit.services import Services
from dfs.mount.data.content import Content
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.status import GONE
from dfs.net.messages import KeyRights


class BackgroundCommits:
    """Schedules the background commits. Only one thread may call `start_due`; any may call the other methods.

    The two sets need no lock, because only `start_due` tests and then changes them. Other threads only add to
    `retrying`, and remove from `_queued`.
    """

    def __init__(
        self,
        services: Services,
        statuses: Statuses,
        grants: MountGrants,
        *,
        release: Callable[[Content], None],
        writers: Callable[[Content], Sized],
    ) -> None:
        """`release` removes a user from a content. `writers` returns its writable handles."""
        self._services = services
        self._statuses = statuses
        self._grants = grants
        self._release = release
        self._writers = writers
        # The closed files that are still dirty. Each entry counts as one user of its content and one reference to its
        # node, from `retry_later` until `release_later`.
        self.retrying: set[Content] = set()
        self.is_stopped = False  # after the unmount; the queued tasks are then skipped
        # The *subjects* of the tasks that have not ended: a content, the copies or the appenders. Each has one at most.
        self._queued: set[object] = set()

    def start_due(self, contents: Iterable[Content], now_s: float) -> None:
        """Start the tasks that are due, and release the closed files that are no longer dirty."""
        appenders = self._services.appenders
        copies = self._services.copies
        tasks: dict[object, Callable[[], object]] = {appenders: appenders.close_idle}  # by subject
        for content in contents:
            if content.is_due(now_s) and not self.awaits_data(content):
                tasks[content] = partial(self._commit, content)
        if copies.is_due(now_s):
            tasks[copies] = copies.retry_quietly

        for content in tuple(self.retrying):
            if not content.is_dirty:
                self.retrying.remove(content)
                self.release_later(content)

        for subject, task in tasks.items():
            if subject not in self._queued:
                self._queued.add(subject)
                self._services.background.submit(self._run, subject, task)

    def _run(self, subject: object, task: Callable[[], object]) -> None:
        try:
            if not self.is_stopped:
                task()
        finally:  # not before the task, so that a file whose commit hangs occupies only one thread
            self._queued.discard(subject)

    def _commit(self, content: Content) -> None:
        if not self.drop_if_deleted(content):
            content.commit_quietly()

    def awaits_data(self, content: Content) -> bool:
        """Return whether a file that a writer has emptied must not be committed before its new data is written.

        That is so if its quota or the cluster may be full. An editor's save would otherwise store the truncation, fail
        to store the data, and leave an empty file.
        """
        if not content.is_only_emptied:
            return False
        return self._services.refusals.may_lack_room(content.node) and bool(self._writers(content))

    def retry_later(self, content: Content) -> None:
        """Take the place of the last user of a dirty content, and add a reference that keeps its node."""
        self._services.nodes.hold(content.node)
        self.retrying.add(content)

    def release_later(self, content: Content) -> None:
        """Remove a user from a closed file, and a reference from its node, in the background because it may commit."""
        self._services.background.submit(self._release_and_forget, content)

    def _release_and_forget(self, content: Content) -> None:
        self._release(content)
        self._services.nodes.forget(content.node.id, 1)

    def drop_if_deleted(self, content: Content) -> bool:
        """Discard the data of a closed file that has lost its last name. Return whether it was discarded."""
        if content not in self.retrying or content.user_count > 1:  # any further user has opened it again
            return False
        if not self._is_deleted(content):
            return False
        if content.user_count != 1:  # it was opened or released meanwhile
            return False
        content.discard(errors.Conflict("the file was deleted before its changes could be committed"))
        self._services.abandoned.forget(content.node.inode)  # no later fsync need report a loss in a deleted file
        return True

    def _is_deleted(self, content: Content) -> bool:
        """Ask the masters whether a user has deleted a file. Return False if they cannot tell."""
        try:
            return not self._statuses.fetch(content.node).link_count
        except GONE:  # the masters do not find the file
            pass
        except errors.DfsError:
            return False
        # That need not be a deletion. The masters may have been restored from a backup that lacks the file, or the
        # mount's access key may have lost its rights. The data must not be discarded in those cases.
        try:
            content.check_lost()  # sets `is_stale` after such a restore
            self._grants.refresh()  # updates `is_denied`
        except errors.DfsError:
            return False
        return not (content.is_stale or self.is_denied(content))

    def is_denied(self, content: Content) -> bool:
        """Return whether the key has lost its rights to a file. Without any, the masters report it as deleted."""
        # Opening a file for writing requires `APPEND`, so the key had at least that right.
        return not self._grants.has(content.node, KeyRights.APPEND)
