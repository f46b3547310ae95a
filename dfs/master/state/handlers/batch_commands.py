"""The handler for `CommitFiles`: a `CommitMany` whose reply has the new statuses."""

from msgspec.structs import replace

from dfs.errors import LimitExceeded
from dfs.master.state import error_texts
from dfs.master.state.handlers.atomic_commits import commit_together  # noqa: F401 - release 0.4 defines it here
from dfs.master.state.handlers.content_commands import commit_many, needs_to_commit_many
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import Rights
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.parts import FileFailure


@mutation(
    m.CommitFiles,
    paths={"files": follow()},
    rights=Rights(needs_to_commit_many),
    seals=True,
    changes={"files": Change.CONTENT},
    shares=(),
    new_chunks="chunks",
    versions={"files": Effect.PUT},
    batch="at most COMMIT_FILES_MAX files",
    is_user_change=True,
)
def commit_files(parts: StateParts, command: m.CommitFiles) -> m.CommitFilesReply:
    if len(command.files) > m.COMMIT_FILES_MAX:
        raise LimitExceeded(error_texts.TOO_MANY_FILES(count=len(command.files), limit=m.COMMIT_FILES_MAX))
    return files_reply(parts, command, commit_many(parts, command).failures)


def files_reply(parts: StateParts, command: m.CommitFiles, failures: tuple[FileFailure, ...]) -> m.CommitFilesReply:
    """Return the reply to an applied command, with the current statuses of its files."""
    failed, statuses = {failure.index for failure in failures}, []
    with parts.namespace.reading():
        for index, file in enumerate(command.files):
            if index not in failed:
                node = parts.namespace.node_at(file.path)
                assert node is not None, "a committed file does not exist"
                statuses.append(status_of(file.path, node))
    return m.CommitFilesReply(failures, tuple(statuses))


def refreshed(parts: StateParts, command: m.Message, reply: m.Message) -> m.Message:
    """Return a reply with the version stamps that its files got after the handler had built it."""
    if isinstance(command, m.CommitFiles) and isinstance(reply, m.CommitFilesReply):
        return files_reply(parts, command, reply.failures)
    if isinstance(reply, m.StatReply) and (reply.status.xattrs or parts.versioned.governing(reply.status.path)):
        return replace(reply, status=status_of(reply.status.path, parts.namespace.find(reply.status.path)))
    return reply
