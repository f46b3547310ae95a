"""The check that moving a directory keeps all paths below it usable.

The limits on path length and depth also apply to the contents of a directory that is moved. Each directory therefore
keeps an upper bound on the length and depth of the paths below it (`Directory.extend_bounds`). The bound grows when
entries are added but does not shrink when they are removed. It nearly always decides the check alone. Otherwise the
check scans the subdirectories whose bound is too high, and on success tightens their bounds to avoid a repeat scan. The
result depends only on the tree, never on the cached bounds, so all masters agree.
"""

from dfs.errors import InvalidName
from dfs.master.state.tree.nodes import Directory, Node, name_size
from dfs.paths import PATH_DEPTH_MAX, PATH_SIZE_MAX, ROOT, shown, split


def check_names(path: str, node: Node) -> None:
    """Raise `InvalidName` if placing `node` at `path` would make a descendant's path too long or too deep."""
    if not isinstance(node, Directory):
        return
    depth = PATH_DEPTH_MAX - len(split(path))
    size = PATH_SIZE_MAX - (0 if path == ROOT else len(path.encode()))
    if not _fits(node, depth, size):
        raise InvalidName(
            f"paths below {shown(path)} would exceed the limit of {PATH_SIZE_MAX} bytes or {PATH_DEPTH_MAX} "
            "components; choose a shorter destination, or shorten the names in the directory"
        )


def _fits(top: Directory, depth: int, size: int) -> bool:
    """Whether all paths below `top` have at most `depth` components and `size` bytes, including each leading slash."""
    seen: list[tuple[Directory, int, int]] = []
    stack = [(top, depth, size)]
    while stack:
        directory, depth, size = stack.pop()
        if directory.reach_depth <= depth and directory.reach_size <= size:
            continue
        if len(directory.entries) and (depth < 1 or directory.entries.has_name_over(size - 1)):
            return False
        seen.append((directory, depth, size))
        stack.extend((child, depth - 1, size - 1 - name_size(name)) for name, child in directory.directories())
    for directory, depth, size in seen:
        directory.reach_depth, directory.reach_size = min(directory.reach_depth, depth), min(directory.reach_size, size)
    return True
