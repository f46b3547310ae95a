"""The nondeterminism within one action, such as the outcome of each of its requests."""

import enum
from collections.abc import Collection, Sequence


class Violation(BaseException):
    """The contract is broken. This is no `Exception`, because a background commit would catch that."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise Violation(text)


class Fault(enum.Enum):
    """What can happen to a request, other than a plain success."""

    REFUSED = "the cluster refuses the data"
    OVER_QUOTA = "a quota refuses the data"
    PART_STORED = "the first call succeeds, and the second is refused"
    REQUEST_LOST = "the call is lost"
    REPLY_LOST = "the call takes effect, but its reply is lost"
    FORGOTTEN = "the masters have forgotten the session of the replayed call"
    CRASH = "the call takes effect, and the daemon crashes before the reply"
    TOO_LATE = "the masters can no longer merge the truncation"
    NO_CONFLICT = "the edits of the other client do not conflict"
    NO_OTHER_POD = "no pod has started on another mount"
    UNREACHABLE = "a request without data fails"
    COPY_FAILS = "the copy fails"
    WRITE_DURING_COPY = "a program writes during the copy"


class Choices:
    """Decides the requests of one action: as in `script`, and then without faults."""

    def __init__(self, script: Sequence[Fault | None], enabled: Collection[Fault]) -> None:
        self._script = script
        self._enabled = enabled
        self.made: list[Fault | None] = []
        self.other_scripts: list[tuple[Fault | None, ...]] = []  # each has a fault in a request after `script`

    def choose(self, *possible: Fault) -> Fault | None:
        """Return the fault of the next request, or None if it succeeds."""
        if len(self.made) < len(self._script):
            fault = self._script[len(self.made)]
        else:
            fault = None
            self.other_scripts += [(*self.made, other) for other in possible if other in self._enabled]
        self.made.append(fault)
        return fault
