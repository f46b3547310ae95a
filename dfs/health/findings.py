"""The result of one health check."""

from dataclasses import dataclass

from dfs.health.codes import Code, Effect, Level


@dataclass(frozen=True, slots=True)
class Finding:
    """`what` was found `where`, `why` it matters, and the fix (`todo`). `code` is None if the check passed.

    `summary` is a phrase that names its subject, for lists such as the first line of `dfs status`. `node` is the name
    of the node that the finding is about, if there is exactly one. `cause` is the reason that the node reports for the
    state of a disk. `is_skipped` marks a check that could not run, which counts as OK. `is_warning` overrides the
    level of a code that is less serious for the user of an access key.
    """

    code: Code | None
    topic: str
    where: str
    what: str
    why: str = ""
    todo: str = ""
    summary: str = ""
    node: str = ""
    cause: str = ""
    is_skipped: bool = False
    is_warning: bool = False

    @property
    def level(self) -> Level:
        if self.is_warning:
            return Level.WARN
        return Level.OK if self.code is None else self.code.level

    @property
    def effect(self) -> Effect:
        return Effect.NONE if self.code is None else self.code.effect

    def as_json(self) -> dict[str, str | None]:
        return {
            "code": None if self.code is None else self.code.text,
            "level": self.level.value,
            "topic": self.topic,
            "where": self.where,
            "what": self.what,
            "why": self.why or None,
            "todo": self.todo or None,
        }


def ok(topic: str, where: str, what: str) -> Finding:
    return Finding(None, topic, where, what)


def skipped(topic: str, where: str, what: str) -> Finding:
    return Finding(None, topic, where, what, is_skipped=True)


def problem(code: Code, where: str, what: str, why: str, todo: str, *, summary: str = "", node: str = "") -> Finding:
    return Finding(code, code.topic, where, what, why, todo, summary or f"{where}: {what}", node)
