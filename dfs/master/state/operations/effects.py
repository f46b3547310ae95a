"""The effects for which an access key needs lesser rights than its type of request does (`Need.when`).

The append right suffices for a request that leaves all existing names and bytes as they are, and for the key's own
multipart uploads (dfs.rules.upload_names). All paths here are resolved. The rules apply from `LEVEL_EFFECTS` on.
"""

from dfs.errors import DfsError
from dfs.master.state.operations.rights import WRITE, Attempt
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import place_of
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net import messages as m
from dfs.net.attributes import changed
from dfs.net.parts import TIME_NOW, NewAttributes
from dfs.paths import basename, parent, split
from dfs.rules.upload_names import UPLOADS, id_at, id_of_part, is_part_name, owner_of

# --- creating


def creates(attempt: Attempt) -> bool:
    """Whether nothing exists at the path."""
    return find(attempt.parts, attempt.path) is None


def creates_or_replaces_own_part(attempt: Attempt) -> bool:
    return not attempt.request.version and (creates(attempt) or is_own_part(attempt))


def commits_without_loss(attempt: Attempt) -> bool:
    request = attempt.request
    return _fills(attempt, request.attributes) if request.version > 0 else creates_or_replaces_own_part(attempt)


def commits_one_without_loss(index: int, attempt: Attempt) -> bool:
    """The same for the file at `index` of a batch."""
    file = attempt.request.files[index]
    if file.version > 0:
        return _fills(attempt, file.attributes)
    # In the other batches, `append_only.without_overwrite` makes such a file fail by itself.
    return not isinstance(attempt.request, m.CommitTogether) or file.version < 0 or creates(attempt)


def links_without_exposing(attempt: Attempt) -> bool:
    """Whether a hard link to the path lets no other key change a file that it cannot change now."""
    parts, source, target = attempt.parts, place_of(attempt.parts, attempt.path), attempt.request.target
    return not any(
        other.grants.rights_at(target) & ~other.grants.rights_at(source) & WRITE
        for other in parts.keys.covering(target)
        if other.state is not m.KeyState.REVOKED
    )


# --- changing


def writes_past_end(attempt: Attempt) -> bool:
    return bool(attempt.request.offset >= _size(attempt))


def extends(attempt: Attempt) -> bool:
    return bool(attempt.request.size >= _size(attempt))


def touches_no_content(attempt: Attempt) -> bool:
    return (node := find(attempt.parts, attempt.path)) is None or _has_no_content(attempt, node)


def sets_only_time(attempt: Attempt) -> bool:
    """Whether a change of attributes has no other effect than adding data would have."""
    node, new = find(attempt.parts, attempt.path), attempt.request.attributes
    if node is None or not _keeps_attributes(node, new):
        return False
    is_growing = new.mtime_us == TIME_NOW and attempt.parts.tails.at(attempt.path) is not None
    return new.mtime_us is None or is_growing or _has_no_content(attempt, node)


# --- multipart uploads


def is_own_part(attempt: Attempt) -> bool:
    return owner_of(id_of_part(attempt.path)) == attempt.key.key_id


def aborts_own_upload(attempt: Attempt) -> bool:
    return attempt.request.skip_trash and _is_own_upload(attempt)  # new trash can displace older trash


def completes_own_upload(attempt: Attempt) -> bool:
    return _is_own_upload(attempt) and _prunes_only_uploads(attempt, parent(attempt.path))


def deletes_uploads_directory(index: int, attempt: Attempt) -> bool:
    return attempt.request.entries[index].is_directory and _prunes_only_uploads(attempt, attempt.path)


def _is_own_upload(attempt: Attempt) -> bool:
    """Whether the path is an upload of the key, and deleting it would delete nothing but parts."""
    parts, key, _, path = attempt
    if owner_of(id_at(path)) != key.key_id or path in parts.quotas:
        return False
    node = find(parts, path)
    if not isinstance(node, Directory):
        return node is None
    return all(
        is_part_name(name) and isinstance(part, File) and part.attributes.is_regular
        for name, part in node.entries.items()
    )


def _prunes_only_uploads(attempt: Attempt, path: str) -> bool:
    """Whether `path` is a `.s3-uploads` below the root of its tree, and removing it cannot remove its parent too."""
    depth, root_depth = len(split(path)), attempt.request.root_depth
    is_top = depth == root_depth + 1 or (depth > root_depth and attempt.key.grants.get(parent(path)) is not None)
    return basename(path) == UPLOADS and is_top


# --- the existing entry


def find(parts: StateParts, path: str) -> Node | None:
    """Return the node at a path. If the lookup fails, the handler creates the entry or reports the error."""
    try:
        return parts.find(path)
    except DfsError:
        return None


def _size(attempt: Attempt) -> int:
    """Return the size of a file. An open tail is sealed before a change, which is then authorized again."""
    return node.size if isinstance(node := find(attempt.parts, attempt.path), File) else 0


def _has_no_content(attempt: Attempt, node: Node) -> bool:
    """Whether a node is a directory or an empty file. Adding an entry or data would change its mtime too."""
    if isinstance(node, Directory):
        return True
    return node.attributes.is_regular and not node.size and not attempt.parts.tails.at(attempt.path)


def _keeps_attributes(node: Node, new: NewAttributes | None) -> bool:
    try:
        return changed(node.attributes, new) == node.attributes
    except DfsError:
        return False


def _fills(attempt: Attempt, new: NewAttributes | None) -> bool:
    """Whether a commit in place equals an append to an empty file. A mount stores a new file this way."""
    file = find(attempt.parts, attempt.path)
    if not isinstance(file, File) or (attempt.request.replication or attempt.parts.replication) != file.replication:
        return False
    breaks_link = file.link_count > 1 and getattr(attempt.request, "root_depth", None) is not None
    return _has_no_content(attempt, file) and _keeps_attributes(file, new) and not breaks_link
