"""A client that speaks the write-back protocol to masters in process."""

from msgspec.structs import replace

from dfs.net import messages as m
from dfs.net.parts import NewExtent
from tests.support.in_process.keys import User, content


class Delegate(User):
    """Sends its mutations under its delegations. `grant` is the last one."""

    def __init__(self, user, delegate=b"d" * 16):
        super().__init__(user.world, user.caller, delegate)
        self.id, self.grant, self.count = delegate, None, 0
        self.send(m.ReturnDirectories, delegate)  # opens the session

    def build(self, kind, *arguments, **keywords):
        built = super().build(kind, *arguments, **keywords)
        return replace(built, call=replace(built.call, under=self.id)) if isinstance(built, m.Mutation) else built

    def acquire(self, path):
        self.grant = self.do(m.AcquireDirectory, path, self.id, self.grant is None, has_working_set=True)
        self.numbers = iter(range(*self.grant.allowance.numbers[0]))
        return self

    def change(self, action, *paths, seen=None, **fields):
        """Return a change of the entry whose status is `seen`. A write stores b"data"."""
        expected = m.Expected(*(getattr(seen, name, 0) for name in m.Expected.__struct_fields__))
        made = m.DeferredChange(action, paths, (expected, m.Expected())[: len(paths)], self.grant.time_us + 1)
        defaults = {"number": next(self.numbers), "extent": NewExtent(0, 0, 4) if made.is_write else None}
        return replace(made, **defaults | fields)

    def write_back(self, *changes, start=None):
        chunks = content()[0] if any(change.extent for change in changes) else ()
        reply = self.send(m.WriteBack, self.id, self.count if start is None else start, changes, chunks, 1)
        self.count = getattr(reply, "count", self.count)
        return reply

    @property
    def is_recalled(self):
        return self.do(m.FollowRecalls, self.id).are_directories_recalled
