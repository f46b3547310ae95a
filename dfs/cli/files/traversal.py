"""The traversal of a tree for `find` and `du --by-owner`, which reports the directories that it cannot list."""

from collections.abc import Generator, Iterator

from dfs.cli.context import Cli
from dfs.cli.operands import Operand
from dfs.errors import AccessDenied
from dfs.net.parts import FileStatus, Kind

type Visit = tuple[Operand, FileStatus, int]  # with the depth below the root


def walk(cli: Cli, root: Operand, status: FileStatus, depth_max: int | None) -> Iterator[Visit]:
    """Yield the root and its entries in pre-order, holding one listing page per level in memory."""
    stack: list[tuple[Operand, Iterator[FileStatus]]] = []

    def visit(operand: Operand, status: FileStatus) -> Iterator[Visit]:
        yield operand, status, len(stack)
        if status.kind is not Kind.DIRECTORY or len(stack) == depth_max:
            return
        with cli.failures.catch():
            if depth_max is not None or not (yield from _whole_tree(cli, operand, len(stack))):
                stack.append((operand, cli.client.list(operand.path)))

    yield from visit(root, status)
    while stack:
        directory, entries = stack[-1]
        entry: FileStatus | None = None
        with cli.failures.catch():
            entry = next(entries, None)
        if entry is None:
            stack.pop()
        else:
            yield from visit(directory.child(entry.path), entry)


def _whole_tree(cli: Cli, top: Operand, depth: int) -> Generator[Visit, None, bool]:
    """Yield everything below a directory, with many directories in each page.

    Return False if that is denied from the start, as it is above a grant without the list right.
    """
    has_begun = False
    try:
        for path, listed in cli.client.walk(top.path):
            has_begun, relative = True, path.removeprefix(top.path).lstrip("/")
            yield top.child(relative), listed, depth + relative.count("/") + 1
    except AccessDenied:
        if has_begun:
            raise
        return False
    cli.client.stat(top.path)  # the walk ends without an error if the directory is moved meanwhile
    return True
