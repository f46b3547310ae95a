"""Compare the source and target listings of a sync, and return the entries to create, replace or remove.

A file is unchanged if its size and modification time are equal on both sides, unless a `Comparison` relaxes that. Names
and link targets on both sides are decoded with `dfs.paths.decode_name`.
"""

import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from enum import Enum
from functools import cached_property
from typing import Final, NamedTuple

import msgspec

from dfs.errors import InvalidArgument
from dfs.net.parts import TIME_MS_MAX, TIME_MS_MIN
from dfs.paths import decode_name
from dfs.rules.partial_names import is_unfinished, partial_file_name, upload_name
from dfs.rules.upload_names import UPLOADS
from dfs.sync.patterns import EVERYTHING, Rules


class Type(Enum):
    FILE = "file"
    DIRECTORY = "directory"
    LINK = "symbolic link"
    PIPE = "named pipe"
    SOCKET = "socket"
    OTHER = "device"
    UNRESOLVED = "unresolved symbolic link"  # -L cannot follow it; `Entry.link` says why


class Entry(msgspec.Struct, frozen=True, gc=False):  # four times as fast to construct as a named tuple
    """One entry of a listing. Only regular files have a size and an mtime.

    `has_content_time` is false if the mtime is only the upload time. `link` is the target of a symbolic link.
    `inode` identifies a file that has several hard links; it is 0 otherwise, and always 0 without -H.
    """

    type: Type
    size: int = 0
    time_ms: int = 0
    has_content_time: bool = True
    link: str = ""
    inode: int = 0


Listing = Mapping[str, Entry]
DIRECTORY: Final = Entry(Type.DIRECTORY)
OTHER: Final = Entry(Type.OTHER)
EMPTY_LISTING: Final[Listing] = {}
EPOCH_MS: Final = 1  # the time 0 is compared and sent as this, because 0 means "now" in some requests
DIRECTORY_SIZE: Final = -1  # these take the place of the size in `SizesAndTimes`
SPECIAL_SIZE: Final = -2


SizesAndTimes = dict[bytes, tuple[int, int]]  # the size and the time in milliseconds, by undecoded name
NO_SPECIAL_FILES: Final[Mapping[bytes, Entry]] = {}


def compared_ms(time_ms: int) -> int:
    """Return a time as it is compared: clamped to the range that the cluster stores."""
    return min(max(TIME_MS_MIN, time_ms), TIME_MS_MAX) or EPOCH_MS


class CompactListing(Mapping[str, Entry]):
    """A directory listing, stored in columns, that can be compared without creating an object per file.

    `special` describes the entries that are neither files nor directories; `SPECIAL_SIZE` is stored as their size.
    `undated` holds the indexes of files whose time is only their upload time.
    """

    def __init__(
        self,
        stats: SizesAndTimes,
        special: Mapping[bytes, Entry] = NO_SPECIAL_FILES,
        undated: Collection[int] = (),
    ) -> None:
        self.stats = stats
        self.special = special
        self._undated = undated

    @cached_property
    def entries(self) -> dict[str, Entry]:
        undated, file = frozenset(self._undated), Type.FILE
        return {
            name: Entry(file, size, compared_ms(time_ms), index not in undated)
            if size >= 0
            else self.special.get(raw, DIRECTORY)
            for index, (name, (raw, (size, time_ms))) in enumerate(zip(self, self.stats.items(), strict=True))
        }

    def __getitem__(self, name: str) -> Entry:
        return self.entries[name]

    def __iter__(self) -> Iterator[str]:
        return map(decode_name, self.stats)

    def __len__(self) -> int:
        return len(self.stats)


def _is_equal(source: Listing, target: Listing) -> bool:
    if isinstance(source, CompactListing) and isinstance(target, CompactListing):
        return source.stats == target.stats and source.special == target.special
    return _by_name(source) == _by_name(target)


def subdirectories_if_equal(source: Listing, target: Listing) -> list[str] | None:
    """Return the names of the subdirectories if the two listings are identical, or else None."""
    if not _is_equal(source, target):
        return None
    if isinstance(source, CompactListing):
        return sorted(decode_name(name) for name, stats in source.stats.items() if stats[0] == DIRECTORY_SIZE)
    return sorted(name for name, entry in source.items() if entry.type is Type.DIRECTORY)


def special_entry(mode: int, link: str = "", inode: int = 0) -> Entry:
    """Return the entry for something that is neither a regular file nor a directory."""
    types = {stat.S_IFLNK: Type.LINK, stat.S_IFIFO: Type.PIPE, stat.S_IFSOCK: Type.SOCKET}
    return Entry(types.get(stat.S_IFMT(mode), Type.OTHER), link=link, inode=inode)


def _by_name(listing: Listing) -> Listing:
    return listing.entries if isinstance(listing, CompactListing) else listing


LOST_AND_FOUND: Final = "lost+found"  # exists on an otherwise empty disk


class Action(Enum):
    """The action for one path. The value is the label that --verbose prints."""

    MAKE = "make"  # create a directory
    ADD = "new"
    REPLACE = "changed"
    COMPARE = "compare"  # compare the content of two files of the same size
    UNCHANGED = "same"  # an up-to-date name of a file with hard links; its other names can be linked to it
    HARD_LINK = "link"  # make the path another name of a file in the target
    REMOVE = "delete"  # recursively
    CONFLICT = "clash"  # the target has an entry of this name that must not be replaced
    SKIP = "skip"  # a special file in the source that is not transferred, or a file that is newer in the target
    KEEP = "keep"  # a protected entry in the target that --delete does not remove
    EXPIRE = "forget"  # remove an expired partial file
    REFUSE = "refuse"  # the local disk cannot store this name
    FAIL = "fail"  # a symbolic link that -L cannot follow
    RENAME = "rename"  # give a local entry the case or Unicode form that its name has in the source
    ENTER = "enter"  # descend into a directory that exists on both sides


class Step(NamedTuple):
    """The action that a sync takes for one path. `entry` is the source; `old` is a target entry to remove first."""

    action: Action
    path: str
    entry: Entry = OTHER
    old: Entry | None = None
    is_empty: bool = False  # MAKE: nothing is created in this directory
    has_same_time: bool = True  # COMPARE: both files have the same modification time
    reason: str = ""  # CONFLICT, FAIL, KEEP, REFUSE and SKIP: the explanation for the user
    target_inode: int = 0  # the `inode` of the existing target entry, if the source entry has hard links
    old_name: str = ""  # RENAME


class Comparison(NamedTuple):
    """How two regular files are compared, as with rsync's --update, --size-only and --modify-window.

    The times are those that `compared_ms` returns. For --update, an upload time counts as a modification time: the
    file was replaced at that time, however old its content is.
    """

    keeps_newer: bool = False
    by_size: bool = False
    window_s: int | None = None  # times that differ by at most this many whole seconds are equal; None: exact times

    def is_same_time(self, source_ms: int, target_ms: int) -> bool:
        if self.window_s is None:
            return source_ms == target_ms
        return abs(source_ms // 1000 - target_ms // 1000) <= self.window_s

    def keeps(self, source_ms: int, target_ms: int) -> bool:
        """Return whether the target is left alone, with its attributes, because it is newer by any amount."""
        return self.keeps_newer and target_ms > source_ms

    def accepts(self, source_ms: int, target_ms: int) -> bool:
        """Return whether a target of the same size counts as a copy of the source."""
        return (self.by_size or self.is_same_time(source_ms, target_ms)) and not self.keeps(source_ms, target_ms)


class PlanOptions(NamedTuple):
    """The options that determine which entries a sync creates, replaces or removes."""

    deletes: bool = False  # remove entries that are missing from the source
    by_content: bool = False  # compare files of the same size, whatever their times
    rules: Rules = EVERYTHING
    is_target_local: bool = False  # the target is local and has no trash
    is_forced: bool = False  # skip the checks against emptying the target by mistake
    specials: bool = False  # transfer named pipes and sockets
    hard_links: bool = False  # preserve hard links; the listings must provide `Entry.inode`
    parts_since_ms: int = 0  # partial files older than this have expired
    comparison: Comparison = Comparison()
    follows_links: bool = False  # the source listings have referents instead of symbolic links

    def transfers(self, kind: Type) -> bool:
        """Return whether entries of this type are copied. The cluster cannot store device numbers."""
        return kind is not Type.OTHER and (self.specials or kind not in (Type.PIPE, Type.SOCKET))


Lister = Callable[[str], Listing | None]
Protection = Callable[[str, Type], str]  # returns why a target entry must not be removed or replaced, or ""
Matched = tuple[list[Step], Listing, Listing]  # actions, and the source and target entries that are left to compare
Matcher = Callable[[str, Listing, Listing], Matched]  # see `dfs.sync.names`


def _has_same_time(source: Entry, target: Entry) -> bool:
    return compared_ms(source.time_ms) == compared_ms(target.time_ms)


def is_unchanged(source: Entry, target: Entry) -> bool:
    """Return whether two entries of the same type have the same size, mtime and link target."""
    return (source.size, source.link) == (target.size, target.link) and _has_same_time(source, target)


def child_path(directory: str, name: str) -> str:
    """Join a name to a path that is relative to the synchronized directory."""
    return f"{directory}/{name}" if directory else name


def plan_directory(source: Listing, target: Listing, plan_options: PlanOptions) -> list[Step]:
    """Return the actions that make one target directory match its source directory, sorted by name."""
    needs_all_entries = plan_options.by_content or plan_options.hard_links
    unchanged = None if needs_all_entries else subdirectories_if_equal(source, target)
    if unchanged is not None:  # fast path: most directories have not changed
        return [Step(Action.ENTER, name, DIRECTORY) for name in unchanged if not is_unfinished(name, is_directory=True)]
    source, target = _by_name(source), _by_name(target)
    parts, steps = _parts_in(target), []
    source, target = _without_parts(source), _without_parts(target)
    for name in sorted(source.keys() | target.keys()):
        entry, existing = source.get(name), target.get(name)
        if entry is not None:
            step = _step(name, entry, existing, plan_options)
            if entry.inode and existing is not None:
                step = (step or Step(Action.UNCHANGED, name, entry))._replace(target_inode=existing.inode)
        else:
            step = Step(Action.REMOVE, name, old=existing) if plan_options.deletes else None
        if step is not None:
            steps.append(step)
    steps = _expired_parts(parts, steps, plan_options) + steps
    if plan_options.is_target_local:  # on a case-insensitive disk, `a` must be removed before `A` is created
        steps.sort(key=lambda step: step.action not in (Action.EXPIRE, Action.REMOVE))
    return steps


def _parts_in(listing: Listing) -> Listing:
    """Return the entries that hold the saved data of unfinished transfers."""
    return {
        name: listing[name]
        for name in listing
        if name.startswith(".")
        and listing[name].type in (Type.FILE, Type.DIRECTORY)
        and is_unfinished(name, is_directory=listing[name].type is Type.DIRECTORY)
    }


def _without_parts(listing: Listing) -> Listing:
    parts = _parts_in(listing)
    return {name: entry for name, entry in listing.items() if name not in parts} if parts else listing


def _expired_parts(parts: Listing, steps: list[Step], plan_options: PlanOptions) -> list[Step]:
    """Return the actions that remove old partial files, and with --delete all saved data that no step continues.

    A name does not tell whether a filter excludes its file, so recent data stays if there are filters. Multipart
    uploads always stay, because they cannot start again by themselves.
    """
    removes_all = plan_options.deletes and not plan_options.rules
    name_of = partial_file_name if plan_options.is_target_local else upload_name
    continued = {name_of(step.path) for step in steps if step.entry.type is Type.FILE} if parts else ()
    return [
        Step(Action.EXPIRE, name, old=entry)
        for name, entry in sorted(parts.items())
        if name not in continued
        and name != UPLOADS
        and (removes_all or (entry.type is Type.FILE and entry.time_ms < plan_options.parts_since_ms))
    ]


def _step(name: str, entry: Entry, existing: Entry | None, plan_options: PlanOptions) -> Step | None:
    """Return the action that brings a source entry to the target, or None if the target is up to date."""
    if not plan_options.transfers(entry.type):
        return Step(Action.SKIP, name, entry)
    if existing is None or existing.type is not entry.type:
        if existing is not None and not plan_options.deletes:
            types = f"it is a {entry.type.value} in the source but a {existing.type.value} in the target"
            if not plan_options.transfers(existing.type):
                return Step(Action.CONFLICT, name, entry, reason=types)
            replaces_link = plan_options.follows_links and existing.type is Type.LINK  # from a sync without -L
            if Type.DIRECTORY in (entry.type, existing.type) and not replaces_link:
                return Step(Action.CONFLICT, name, entry, reason=f"{types}; use --delete to replace it")
        return Step(Action.MAKE if entry.type is Type.DIRECTORY else Action.ADD, name, entry, old=existing)
    if entry.type is Type.DIRECTORY:
        return Step(Action.ENTER, name, entry)
    if entry.type is Type.FILE:
        return _file_step(name, entry, existing, plan_options)
    return None if entry.link == existing.link else Step(Action.REPLACE, name, entry)


def _file_step(name: str, entry: Entry, existing: Entry, plan_options: PlanOptions) -> Step | None:
    """Return the action for a regular file that exists on both sides, or None if the target is up to date."""
    source_ms, target_ms = compared_ms(entry.time_ms), compared_ms(existing.time_ms)
    if plan_options.comparison.keeps(source_ms, target_ms):
        return Step(Action.SKIP, name, entry, reason="it is newer in the target")
    if entry.size != existing.size:
        return Step(Action.REPLACE, name, entry)
    if not plan_options.by_content and plan_options.comparison.accepts(source_ms, target_ms):
        return None
    if plan_options.by_content or not existing.has_content_time:  # an upload time says nothing about content
        return Step(Action.COMPARE, name, entry, has_same_time=source_ms == target_ms)
    return Step(Action.REPLACE, name, entry)


def plan_tree(
    list_source: Lister,
    list_target: Lister,
    plan_options: PlanOptions,
    protection: Protection | None = None,
    check_roots: Callable[[Listing, Listing], None] | None = None,
    match: Matcher = lambda _, source, target: ([], source, target),
) -> Iterator[Step]:
    """Yield the actions that make the target tree match the source, sorted by name, each directory before its contents.

    Paths are relative; "" is the root. If a listing function returns None for an unreadable directory, nothing below
    that directory is changed. `check_roots` receives the filtered root listings before the first action and may raise.
    `match` adapts listings that differ to the local disk. One directory per level is held in memory.
    """
    guard = _Guard(list_target, plan_options.rules, protection, match)

    def steps_in(directory: str, *, is_new: bool) -> list[Step]:
        source = list_source(directory)
        target = EMPTY_LISTING if is_new or source is None else list_target(directory)
        if source is None or target is None:
            return []
        blocked: list[Step] = []
        if not _is_equal(source, target):
            blocked, source, target = match(directory, _by_name(source), _by_name(target))
        if plan_options.follows_links:
            failures, source, target = _without_unresolved(directory, source, target, plan_options.rules)
            blocked += failures
        if plan_options.rules:
            existing = target
            source, target = (_included(directory, listing, plan_options.rules) for listing in (source, target))
            # A directory-only rule can exclude a name on one side and include it on the other.
            names = sorted(name for name in source if name in existing and name not in target)
            blocked += [_excluded_in_target(name, source[name], existing[name], plan_options) for name in names]
            source = {name: entry for name, entry in source.items() if name in target or name not in existing}
        if not directory:
            others = {step.path: step.entry for step in blocked if step.action is not Action.KEEP}
            roots = _without_parts({**source, **others} if others else source), _without_parts(target)
            _check_deletion(*roots, plan_options)
            if check_roots is not None:
                check_roots(*roots)
        return blocked + plan_directory(source, target, plan_options)

    stack = [("", iter(steps_in("", is_new=False)))]
    while stack:
        directory, steps = stack[-1]
        step = next(steps, None)
        if step is None:
            stack.pop()
            continue
        step = step._replace(path=child_path(directory, step.path))
        substitutes = guard.substitutes(step)
        if substitutes is not None:
            yield from substitutes
            continue
        if step.action in (Action.MAKE, Action.ENTER):
            below = steps_in(step.path, is_new=step.action is Action.MAKE)
            stack.append((step.path, iter(below)))
            step = step._replace(is_empty=all(child.action in (Action.SKIP, Action.FAIL) for child in below))
        if step.action is not Action.ENTER:
            yield step


def _without_unresolved(directory: str, source: Listing, target: Listing, rules: Rules) -> Matched:
    """Remove the names of unresolved links from both listings, and return a failure for each that is not excluded.

    The type of the referent is unknown. This precedes the filters, because they could exclude the link as a file and
    include its copy as a directory, which --delete would then remove.
    """
    unresolved = {name: entry for name, entry in _by_name(source).items() if entry.type is Type.UNRESOLVED}
    if not unresolved:
        return [], source, target
    failures = [
        Step(Action.FAIL, name, entry, reason=entry.link)
        for name, entry in sorted(unresolved.items())
        if not any(rules.excludes(child_path(directory, name), is_directory=choice) for choice in (False, True))
    ]
    source, target = ({name: side[name] for name in side if name not in unresolved} for side in (source, target))
    return failures, source, target


def _excluded_in_target(name: str, entry: Entry, existing: Entry, plan_options: PlanOptions) -> Step:
    if not plan_options.transfers(entry.type):
        return Step(Action.SKIP, name, entry)
    return Step(Action.CONFLICT, name, entry, reason=f"the {existing.type.value} in the target is excluded")


def _check_deletion(source: Listing, target: Listing, plan_options: PlanOptions) -> None:
    """Refuse --delete with an empty source (perhaps an unmounted disk) or an unrelated local target."""
    if not plan_options.deletes or plan_options.is_forced or not target:
        return
    if not source:
        raise InvalidArgument(
            "the source is empty; --delete would remove everything in the target; add --force to allow this"
        )
    if plan_options.is_target_local and source.keys().isdisjoint(target):
        raise InvalidArgument(
            "source and target share no names; --delete would permanently remove everything in the target"
            f" ({min(target)!r}, …); add --force to allow this"
        )


def empties_target(source: Listing, target: Listing) -> bool:
    """Return whether --delete would remove everything in the target, not counting lost+found."""
    names = target.keys() - {LOST_AND_FOUND}
    return bool(names) and names.isdisjoint(source)


def _included(directory: str, listing: Listing, rules: Rules) -> Listing:
    return {
        name: entry
        for name, entry in listing.items()
        if not rules.excludes(child_path(directory, name), is_directory=entry.type is Type.DIRECTORY)
    }


class _Guard(NamedTuple):
    """Keeps a sync from deleting or overwriting excluded and protected entries at any depth of the target."""

    list_target: Lister
    rules: Rules
    protection: Protection | None
    match: Matcher

    def substitutes(self, step: Step) -> list[Step] | None:
        """Return safe actions to replace `step` if it would destroy an excluded or protected entry, else None."""
        existing = step.entry if step.action in (Action.REPLACE, Action.COMPARE, Action.UNCHANGED) else step.old
        if existing is None or step.action is Action.EXPIRE or (not self.rules and self.protection is None):
            return None
        steps = self._partial_removal(step.path, existing)
        if steps is None or step.action is Action.REMOVE:
            return steps
        if step.action is Action.UNCHANGED:
            return []
        if len(steps) == 1 and steps[0].path == step.path:
            return [Step(Action.CONFLICT, step.path, step.entry, reason=steps[0].reason)]
        reason = "the directory in the target contains excluded or protected entries"
        return [*steps, Step(Action.CONFLICT, step.path, step.entry, reason=reason)]

    def _partial_removal(self, path: str, entry: Entry) -> list[Step] | None:
        """Return the actions that remove a target entry except its excluded or protected parts; None if it has none."""
        if self.protection is not None and (reason := self.protection(path, entry.type)):
            return [Step(Action.KEEP, path, reason=reason)]
        if entry.type is not Type.DIRECTORY:
            return None
        listing = self.list_target(path)
        if listing is None:
            return []
        kept, _, removable = self.match(path, EMPTY_LISTING, _by_name(listing))
        included = _included(path, removable, self.rules)
        if self.rules:  # the target of a multipart upload may be excluded
            included = {name: child for name, child in included.items() if name != UPLOADS}
        steps = [step._replace(path=child_path(path, step.path)) for step in kept]
        is_removable = len(included) == len(listing)
        for name, child in sorted(included.items()):
            below = self._partial_removal(child_path(path, name), child)
            steps += [Step(Action.REMOVE, child_path(path, name), old=child)] if below is None else below
            is_removable &= below is None
        return None if is_removable else steps
