"""What the leader does to a command before it proposes it, so that every master in the cluster understands it."""

from msgspec.structs import replace

from dfs import errors
from dfs.master.state.operations.declarations import COMMANDS, Change
from dfs.net import messages as m
from dfs.net.attributes import check_new, without_stamps, without_umask
from dfs.rules.feature_level import LEVEL, LEVEL_ACTORS, LEVEL_PRIVATE_COPIES


def require_level(level: int, command: m.Message) -> None:
    """Validate a command before the leader proposes it.

    Raise `Unsupported` if it needs a higher feature level than the cluster has. Raise `InvalidArgument` for a
    malformed ACL, which `apply` itself has to accept for compatibility with existing logs.
    """
    if level < LEVEL and needed_level(command) > level:
        raise errors.Unsupported(
            f"{type(command).__name__} requires all nodes to run the new release; finish the upgrade with "
            "`dfs admin finish-upgrade`"
        )
    check_new(command)


def needed_level(command: m.Message) -> int:
    """Return the lowest feature level at which the leader may propose a command."""
    since = COMMANDS[type(command)].since
    levels = [level for name, level in since.refuses.items() if getattr(command, name) != _default(command, name)]
    return max([since.level, *levels])


def in_logged_form[MutationT: m.Mutation](mutation: MutationT, level: int, replication: int) -> MutationT:
    """Return a client's mutation without the optional fields that the feature level lacks.

    Files get the leader's default `replication` here, because the state machine must not read the local configuration.
    """
    declared = COMMANDS[type(mutation)]
    if getattr(mutation, "replication", None) == 0 and declared.makes(Change.CONTENT):
        mutation = replace(mutation, replication=replication)
    if level < LEVEL_PRIVATE_COPIES:
        mutation = without_umask(mutation)
    if level < LEVEL_ACTORS:
        mutation = _without_uids(mutation)
    if not isinstance(mutation, m.ApplyPull):
        mutation = without_stamps(mutation)
    for name, needed in declared.since.drops.items():
        if level < needed:
            mutation = replace(mutation, **{name: _default(mutation, name)})
    return mutation


def _without_uids[MutationT: m.Mutation](mutation: MutationT) -> MutationT:
    if isinstance(mutation, m.WriteBack):
        mutation = replace(mutation, changes=tuple(replace(change, uid=None) for change in mutation.changes))
    return replace(mutation, call=replace(mutation.call, uid=None))


def _default(command: m.Message, name: str) -> object:
    fields = command.__struct_fields__
    return command.__struct_defaults__[fields.index(name) - len(fields)]
