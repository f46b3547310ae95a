"""Report the steps of a sync, and count those that are not executed."""

from dfs.client.local_names import name_error
from dfs.errors import LocalError
from dfs.sync.plan import Action, Step, Type
from dfs.sync.transfer import Transfer


class StepReport:
    """Lists each changed path once in a verbose sync. Counts skipped entries, and in a dry run the planned copies."""

    def __init__(self, transfer: Transfer, *, is_dry: bool, is_verbose: bool, is_quiet: bool) -> None:
        self._transfer = transfer
        self._is_dry, self._is_verbose, self._is_quiet = is_dry, is_verbose, is_quiet
        self._listed: set[str] = set()

    def step(self, step: Step) -> None:
        transfer, is_file = self._transfer, step.action in (Action.ADD, Action.REPLACE)
        if step.action is Action.SKIP and step.reason:
            transfer.skipped(f"{step.path}: skipped: {step.reason}" if self._is_verbose else "")
        elif step.action is Action.SKIP:
            hint = "" if step.entry.type is Type.OTHER else "; -a or -D copies it"
            transfer.skipped(f"{step.path}: skipped: it is a {step.entry.type.value}{hint}" if self._is_verbose else "")
        elif step.action is Action.KEEP:
            transfer.skipped("" if self._is_quiet else f"{step.path}: not deleted: {step.reason}")
        elif step.action is Action.CONFLICT:
            transfer.failed(step.path, LocalError(f"cannot replace {step.path!r}: {step.reason}"))
        elif step.action is Action.FAIL:
            transfer.failed(step.path, LocalError(f"cannot copy {step.path!r}: {step.reason}"))
        elif step.action is Action.REFUSE:
            transfer.failed(step.path, name_error(step.path, step.reason))
        elif step.action is Action.HARD_LINK:
            self.change(step.action.value, step.path, is_directory=False)
            if self._is_dry:
                transfer.tally.add(files=1)
        elif is_file or step.action in (Action.MAKE, Action.REMOVE, Action.RENAME):
            is_directory = Type.DIRECTORY in (step.entry.type, step.old.type if step.old else None)
            self.change(step.action.value, step.path, is_directory=is_directory)
            if self._is_dry:
                transfer.tally.add(files=is_file, size=step.entry.size)

    def change(self, action: str, path: str, *, is_directory: bool) -> None:
        if self._is_verbose and path not in self._listed:
            self._listed.add(path)
            self._transfer.reporter.planned(action, f"{path or '.'}{'/' if is_directory else ''}")
