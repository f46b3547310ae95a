"""Apply the rule of `dfs.client.local_names` to the listings of a sync, in both directions.

Nothing is recorded: an upload finds out again which cluster entries a download would skip, and leaves them alone.

The rule has limits. A skipped `Report.txt` is protected only while a twin exists on one side, so --delete removes it
once the local `report.txt` is gone. On a disk that does not keep the spelling of names, twins are told apart by size
and time. If that fails, an upload reports an error, and a download takes the preferred name, which can replace the
local copy of a former twin. Wine, and Linux on FAT, ignore a rename that changes only the case.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs.client.local_names import LocalNames, twin_reason
from dfs.paths import encode_name, to_local
from dfs.sync.local_tree import scan_directory
from dfs.sync.plan import (
    EMPTY_LISTING,
    OTHER,
    Action,
    Entry,
    Listing,
    Matched,
    PlanOptions,
    Step,
    Type,
    child_path,
    is_unchanged,
)
from dfs.system.directories import is_link_target

TIME_STEP_MS_MAX: Final = 2000  # FAT


class SyncNames:
    """Rewrites the two listings of a directory, so that equal names mean the same entry. Not thread-safe."""

    def __init__(self, local: Path, plan_options: PlanOptions) -> None:
        self.local = LocalNames(local)
        self._root, self._options = local, plan_options
        self._renamed: set[str] = set()  # cluster entries that exist locally under another spelling
        self._spellings: dict[str, dict[str, str | None]] = {}  # by directory and listed name; None hides the entry

    def for_download(self, directory: str, remote: Listing, local: Listing) -> Matched:
        """Skip the cluster entries that cannot be stored, and give local entries the spelling of the cluster."""
        source, options = dict(remote), self._options
        wanted = {
            name
            for name, entry in source.items()
            if options.transfers(entry.type) and not self._is_excluded(directory, name, entry)
        }
        refused, twins = self.local.match(directory, wanted, local)
        steps, spellings = [], dict[str, str | None]()
        for listed, group in twins.items():
            first, existing = group[0], local.get(listed)
            if existing is not None:
                keeps_spelling = self.local.disk(directory).keeps_spelling
                if not keeps_spelling:  # the listing does not tell which twin was stored
                    first = max(group, key=lambda name: self._is_copy(directory, source[name], existing))
                if first != listed:
                    is_copy = existing.type is not Type.DIRECTORY and self._is_copy(directory, source[first], existing)
                    is_other = keeps_spelling and not is_copy  # a directory may be the copy of a former twin
                    if self._is_excluded(directory, listed, existing) and (keeps_spelling or listed in source):
                        refused[first] = f"{twin_reason(listed)}, which is excluded"
                    elif is_other and not options.deletes:
                        refused[first] = f"{twin_reason(listed)}, which only --delete replaces"
                    elif keeps_spelling:
                        steps.append(Step(Action.RENAME, first, source[first], old_name=listed))
                    spellings[listed] = None if first in refused else first
            refused.update((name, twin_reason(first)) for name in group if name != first)
        steps += [Step(Action.REFUSE, name, source.pop(name), reason=refused[name]) for name in sorted(refused)]
        self._remember(directory, spellings)
        return steps, source, self._with_exact_times(directory, _respelled(local, spellings), source)

    def for_upload(self, directory: str, local: Listing, remote: Listing) -> Matched:
        """Keep the cluster entries that a download would skip, and give local entries the spelling of the cluster."""
        target = dict(remote)
        kept, twins = self.local.match(directory, target, local, tries_new=self._options.deletes)
        steps, spellings = [], dict[str, str | None]()
        for listed, group in twins.items():
            first, entry = None, local.get(listed)
            if entry is not None:
                copies = [name for name in group if self._is_copy(directory, target[name], entry)]
                if not self.local.disk(directory).keeps_spelling:
                    is_known = len(group) == 1 or len(copies) == 1 or (copies and entry.type is Type.FILE)
                    first = spellings[listed] = (copies or group)[0] if is_known else None
                elif listed in group:
                    first = spellings[listed] = (copies or group)[0] if entry.type is Type.FILE else listed
                elif len(group) == len(copies) == 1 and self.local.is_foreign(""):  # the plan removes the old name
                    first = group[0]
                    self._renamed.add(child_path(directory, first))
                else:
                    first = listed
                if first is None and not self._is_excluded(directory, listed, entry):
                    reason = f"the local disk does not distinguish {' and '.join(map(repr, group))}; rename one"
                    steps.append(Step(Action.CONFLICT, listed, entry, reason=reason))
            for name in group:
                if name != first:
                    kept[name] = twin_reason(next(other for other in (first or listed, *group) if other != name))
        if directory in self._renamed:
            kept |= self._without_copy(directory, target)
        source = _respelled(local, spellings)
        for name, old in target.items():
            is_absent = name not in source or source[name].type is not old.type
            if old.type not in (Type.FILE, Type.DIRECTORY) and is_absent and not self._stores(directory, old):
                kept[name] = f"the local disk cannot store this {old.type.value}"
        for name, reason in sorted(kept.items()):
            old = target.pop(name)
            if name in source:
                steps.append(Step(Action.CONFLICT, name, source.pop(name), reason=reason))
            elif self._options.deletes and not self._is_excluded(directory, name, old):
                steps.append(Step(Action.KEEP, name, reason=reason))
        self._remember(directory, spellings)
        return steps, self._with_exact_times(directory, source, target), target

    def _without_copy(self, directory: str, remote: Listing) -> dict[str, str]:
        """Return what must stay of a directory that seems to be renamed locally. It may be a skipped twin instead."""
        self._renamed.update(child_path(directory, name) for name in remote if remote[name].type is Type.DIRECTORY)
        local = EMPTY_LISTING
        with contextlib.suppress(OSError):
            local = scan_directory(str(self._root / to_local(directory)))
        return {
            name: "the local directory with a similar name has no copy of it"
            for name, entry in remote.items()
            if not self._is_copy(directory, entry, local.get(name, OTHER))
        }

    def _stores(self, directory: str, entry: Entry) -> bool:
        """Return whether a local directory can contain a symbolic link or a special file."""
        if not self.local.is_foreign(directory):
            return True
        disk = self.local.disk(directory)
        if entry.type is Type.LINK:
            return disk.has_links and is_link_target(encode_name(entry.link))
        return entry.type is Type.PIPE and disk.has_pipes

    def respelled[T](self, directory: str, local: Mapping[str, T]) -> dict[str, T]:
        """Return a later listing of a local directory with the names under which its entries were compared."""
        return _respelled(local, self._spellings.get(directory, {}))

    def _remember(self, directory: str, spellings: dict[str, str | None]) -> None:
        if spellings:
            self._spellings[directory] = spellings

    def _is_excluded(self, directory: str, name: str, entry: Entry) -> bool:
        rules = self._options.rules
        return bool(rules) and rules.excludes(child_path(directory, name), is_directory=entry.type is Type.DIRECTORY)

    def _is_copy(self, directory: str, remote: Entry, local: Entry) -> bool:
        local = self._with_exact_time(directory, local, remote)
        return remote.type is local.type and is_unchanged(remote, local)

    def _with_exact_times(self, directory: str, local: dict[str, Entry], remote: Listing) -> Listing:
        for name, entry in local.items():
            if (other := remote.get(name)) is not None and other.time_ms != entry.time_ms:
                local[name] = self._with_exact_time(directory, entry, other)
        return local

    def _with_exact_time(self, directory: str, local: Entry, remote: Entry) -> Entry:
        """Return a local entry with the time of the cluster entry if the disk has only rounded that time."""
        error_ms = abs(local.time_ms - remote.time_ms)
        is_close = 0 < error_ms < TIME_STEP_MS_MAX and not local.time_ms % 10  # exFAT has the finest step
        if is_close and self.local.is_foreign(directory) and error_ms < self.local.disk(directory).time_step_ms:
            return replace(local, time_ms=remote.time_ms)
        return local


def _respelled[T](local: Mapping[str, T], spellings: Mapping[str, str | None]) -> dict[str, T]:
    return {spelled: value for name, value in local.items() if (spelled := spellings.get(name, name)) is not None}
