"""The attributes that an access key may set.

An administrator's download or mount gives a file its stored owner, mode and extended attributes. A key must therefore
not be able to plant a setuid program, a file capability or a device, or to change the content of such a program.
It may create whiteouts, as any Linux user may: their device number is 0:0, and a key cannot set another.

A key with an owner acts as that user, who is also a member of the groups of its grants, and of the group of each
setgid directory that it writes to.
What a key without one creates belongs to the owner of its directory, because the user of a gateway or of another
machine means nothing there. A mount knows its callers, and root's directories are common ground, so both keep the
creator. The key gains nothing by this: it may set any owner.
"""

import stat
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import cache
from itertools import chain, islice
from typing import Any, Final

from msgspec.structs import replace

from dfs.errors import AccessDenied, DfsError, LimitExceeded
from dfs.master.state.handlers import tree_steps
from dfs.master.state.handlers.batch_commands import files_reply
from dfs.master.state.handlers.tree_commands import check_copied_links, check_subtree
from dfs.master.state.levels import LEVEL_WHITEOUTS
from dfs.master.state.operations.declarations import COMMANDS, Change
from dfs.master.state.operations.effects import find
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree.file_walk import visible_after
from dfs.master.state.tree.namespace import walk
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net import messages as m
from dfs.net.attributes import CAPABILITY, SET_IDS, WHITEOUT_MODE, Attributes, is_privileged, make_attributes
from dfs.net.parts import CONTENT_XATTRS, DEVICE_XATTR, NewAttributes, PackedFile
from dfs.paths import shown
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL_DIRECTORY_OWNERS, LEVEL_WORK_BUDGET

_ACLS: Final = (acl.ACCESS, acl.DEFAULT)
_DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)
_COPIED_XATTRS_MAX: Final = 200_000  # that one command filters; clients copy a larger tree in steps


def is_settable(xattr: str) -> bool:
    return xattr.startswith(("user.", CONTENT_XATTRS)) or xattr in _ACLS


# --- before the command


def restricted[MessageT: m.Message](parts: StateParts, key: m.KeyRecord, request: MessageT) -> MessageT:
    """Return a resolved request with the attributes that the key may set, or raise `AccessDenied`."""
    declared = COMMANDS.get(type(request))
    if declared is None:
        return request
    if declared.makes(Change.COPY) or declared.makes(Change.COPY_STEP):
        _check_copy(parts, key, request, is_step=declared.makes(Change.COPY_STEP))
    if "attributes" in request.__struct_fields__:
        return replace(request, attributes=_restricted(parts, key, request))
    if files := getattr(request, "files", ()):
        return replace(request, files=tuple(_restricted_file(parts, key, file) for file in files))
    return request


def _restricted_file(parts: StateParts, key: m.KeyRecord, file: PackedFile) -> PackedFile:
    if file.attributes is None and (file.version > 0 or key.owner is None):  # with a revision, None marks a repack
        return file
    return replace(file, attributes=_restricted(parts, key, file))


def _restricted(parts: StateParts, key: m.KeyRecord, request: Any) -> NewAttributes | None:
    """Return the restricted `attributes` of a request, or of one file of it."""
    new: NewAttributes | None = request.attributes
    if new is None:
        return None if key.owner is None else NewAttributes(creator=key.owner)
    for name, _ in new.xattrs:
        if not is_settable(name):
            raise _denied(key, f"set the extended attribute {name[:60]!r} of", request.path)
    if new.drops_xattrs and (node := find(parts, request.path)) is not None:
        kept = tuple(xattr for xattr in node.attributes.xattrs if not is_settable(xattr[0]))
        new = replace(new, xattrs=new.xattrs + kept)
    if new.mode is not None and new.mode >= 0:
        if isinstance(request, m.CreateFile) and _is_device(parts, new.mode, ()):
            raise _denied(key, "create the device", request.path)
        if not isinstance(request, m.MakeDirectory | m.PutDirectory | m.SetAttributes):  # see `drop_privileges`
            new = replace(new, mode=new.mode & ~SET_IDS)
    if key.owner is None:
        return new
    uid, gid = key.owner
    if new.gid is not None and new.gid in key.grants.groups:
        gid = new.gid
    shared_gid = None if new.gid in (None, gid) else _shared_group(parts, request.path)
    if not isinstance(request, m.SetAttributes):
        new_gid = gid if shared_gid is None else shared_gid
        return replace(
            new, creator=key.owner, uid=None if new.uid is None else uid, gid=None if new.gid is None else new_gid
        )
    if (node := find(parts, request.path)) is not None:
        old = node.attributes
        if new.uid not in (None, uid, old.uid) or new.gid not in (None, gid, old.gid, shared_gid):
            raise _denied(key, f"set an owner other than {uid}:{gid} on", request.path)
    return new


def _shared_group(parts: StateParts, path: str) -> int | None:
    """Return the group that a new entry at a path would inherit, if any."""
    if parts.level >= LEVEL_DIRECTORY_OWNERS:
        with suppress(DfsError):  # the handler reports it
            return parts.namespace.inheritance_at(parts.namespace.look(path, parents=True)).gid
    return None


def _check_copy(parts: StateParts, key: m.KeyRecord, request: Any, *, is_step: bool) -> None:
    source = find(parts, request.source)
    copied: Iterable[Node] = ()
    if is_step:
        parts.require_index()  # for `drop_privileges`
        check_copied_links(request.source, sum(map(len, request.links)))
        if isinstance(source, Directory) and request.links:
            copied = tree_steps.files_named(source, chain.from_iterable(request.links)).values()
        elif isinstance(source, Directory):
            copied = (node for _, node in islice(visible_after(source, request.after), tree_steps.STEP_MAX))
    elif source is not None and (request.recursive or isinstance(source, File)):
        check_subtree(source, request.source)
        copied = list(walk(source))
        if parts.level >= LEVEL_WORK_BUDGET and sum(len(it.attributes.xattrs) for it in copied) > _COPIED_XATTRS_MAX:
            raise LimitExceeded(f"{shown(request.source)} has too many extended attributes for one command")
    if any(_is_device(parts, it.mode, it.xattrs) for it in {node.attributes for node in copied}):
        raise _denied(key, "copy devices from", request.source)


def _is_device(parts: StateParts, mode: int, xattrs: Iterable[tuple[str, bytes]]) -> bool:
    """Whether an entry is a device other than a whiteout."""
    if mode == WHITEOUT_MODE and parts.level >= LEVEL_WHITEOUTS:
        return dict(xattrs).get(DEVICE_XATTR, b"0:0") != b"0:0"
    return mode & ~0o7777 in _DEVICES


def _denied(key: m.KeyRecord, action: str, path: str) -> AccessDenied:
    return AccessDenied(f"access key {key.name!r} cannot {action} {shown(path)}", path=path)


# --- during the command


def inheriting_owners(parts: StateParts, key: m.KeyRecord) -> AbstractContextManager[None]:
    return parts.namespace.owners_inherited(key.owner is None and parts.level >= LEVEL_DIRECTORY_OWNERS)


# --- after the command


def drop_privileges(parts: StateParts, key: m.KeyRecord, command: m.Message, reply: m.Message) -> m.Message:
    """Clear setuid, setgid and capabilities on the files that a key's command changed; return the updated reply."""
    namespace, declared = parts.namespace, COMMANDS[type(command)]
    for target in declared.changed(command, Change.COPY):
        resolved = namespace.force(target)
        assert resolved.node is not None, "the copy does not exist"
        restrict = _restriction(parts, key, command, target)
        for node in walk(resolved.node):  # all of them are new, so no snapshot shares them
            node.attributes = restrict(node.attributes, type(node))
        if isinstance(reply, m.StatReply):
            reply = m.StatReply(status_of(resolved.path, resolved.node))
    for target in declared.changed(command, Change.COPY_STEP):
        restrict = _restriction(parts, key, command, target)
        for copy in map(namespace.force, tree_steps.copied_paths(parts)):
            for name in (copy, *copy.aliases):
                assert name.node is not None, "the copy does not exist"
                name.node.attributes = restrict(name.node.attributes, type(name.node))
    failed = {failure.index for failure in reply.failures} if isinstance(reply, m.CommitManyReply) else ()
    for index, path in enumerate(declared.changed(command, Change.CONTENT)):
        found = None if index in failed else namespace.node_at(path)
        if isinstance(found, File) and is_privileged(found.attributes.mode, found.attributes.xattrs):
            resolved = namespace.force(path)
            assert resolved.node is not None, "the file does not exist"
            old = resolved.node.attributes
            xattrs = tuple(xattr for xattr in old.xattrs if xattr[0] != CAPABILITY)
            resolved.node.attributes = make_attributes(
                old.mode & ~SET_IDS, old.uid, old.gid, old.replication, old.link, xattrs
            )
            namespace.changed(resolved)
            if isinstance(reply, m.StatReply):
                reply = replace(reply, status=status_of(path, resolved.node))
    if isinstance(command, m.CommitFiles) and isinstance(reply, m.CommitFilesReply):
        return files_reply(parts, command, reply.failures)
    return reply


def _restriction(parts: StateParts, key: m.KeyRecord, command: Any, target: str) -> Callable[..., Attributes]:
    """Return a function that gives the attributes that a node of a key's copy may have, from its own and its type.

    A key with an owner gives it that owner, and the group of the target's directory if that has the setgid bit. A
    preserving copy keeps the key's groups even there.
    """
    inherited_gid = parts.namespace.inheritance_at(parts.namespace.force(target)).gid

    @cache
    def restrict(old: Attributes, kind: type[Node]) -> Attributes:
        uid, gid = key.owner or (old.uid, old.gid)
        if command.preserve and (old.gid == gid or old.gid in key.grants.groups):
            gid = old.gid
        elif key.owner is not None and inherited_gid is not None:
            gid = inherited_gid
        mode = old.mode & ~SET_IDS if kind is File else old.mode
        xattrs = tuple(xattr for xattr in old.xattrs if is_settable(xattr[0]))
        return make_attributes(mode, uid, gid, old.replication, old.link, xattrs)

    return restrict
