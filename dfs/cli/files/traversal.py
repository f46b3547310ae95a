"""The traversal of a tree for `find` and `du --by-owner`, which reports the directories that it cannot list."""

from collections.abc import Iterator

from dfs.cli.context import Cli
from dfs.cli.exit_codes import Failures
from dfs.cli.operands import Operand
from dfs.net.parts import FileStatus, Kind


def walk(
    cli: Cli, root: Operand, status: FileStatus, depth_max: int | None, failures: Failures
) -> Iterator[tuple[Operand, FileStatus, int]]:
    """Yield (operand, status, depth) in pre-order, holding one listing page per level in memory."""
    yield root, status, 0
    if status.kind is Kind.DIRECTORY and depth_max is None:  # one page then covers many directories
        with failures.catch():
            for path, listed in cli.client.walk(root.path):
                relative = path.removeprefix(root.path).lstrip("/")
                yield root.child(relative), listed, relative.count("/") + 1
            cli.client.stat(root.path)  # the walk ends without an error if the root is moved meanwhile
        return
    stack: list[tuple[Operand, Iterator[FileStatus]]] = []
    if status.kind is Kind.DIRECTORY and depth_max != 0:
        stack.append((root, cli.client.list(root.path)))
    while stack:
        operand, entries = stack[-1]
        entry: FileStatus | None = None
        with failures.catch():
            entry = next(entries, None)
        if entry is None:
            stack.pop()
            continue
        child = operand.child(entry.path)
        yield child, entry, len(stack)
        if entry.kind is Kind.DIRECTORY and len(stack) < (depth_max or 0):
            stack.append((child, cli.client.list(child.path)))
