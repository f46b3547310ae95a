"""Find in a daemon's log why it exited or cannot join the cluster."""

import re
from collections.abc import Mapping, Sequence

_EVENT = re.compile(r"\S+Z [A-Z]+ \S+ \S+ (\w+)(.*)")
_WHY = re.compile(r'\b(?:reason|why)=(?:"((?:[^"\\]|\\.)*)"|(\S+))')
_UNRESPONSIVE = re.compile(r" silent=([^\s\"]+)")
_REPORTED = re.compile(r"dfs: (?:(?:master|chunk): )?(.+)")
_ESCAPED = re.compile(r"\\([\"\\])")
_LIFECYCLE_EVENTS = frozenset({"master_started", "master_stopped", "serving", "stopped"})
_FATAL_EVENTS = frozenset({"master_failed", "chunk_server_failed", "raft_stopped"})
_JOIN_FAILURES = frozenset({"raft_refused", "only_copies", "master_cannot_join", "registration_refused"})
_RESOLVED_BY = {"registered": {"registration_refused"}, "raft_member": {"only_copies", "master_cannot_join"}}
_LINK = re.compile(r"\S+Z [A-Z]+ \S+ \S+ raft_(link_up|link_down|refused) peer=(\S+)")


def exit_reason_in(lines: Sequence[str]) -> str:
    """Return the exit reason in a daemon's log, or an empty string if there is none (after SIGKILL, for example)."""
    for line in reversed(lines):
        if match := _REPORTED.fullmatch(line):
            return match[1]
        event, why = _parse(line)
        if event in _FATAL_EVENTS:
            return why
        if event in _LIFECYCLE_EVENTS:
            break
    return ""


def join_failure_in(lines: Sequence[str]) -> str:
    """Return the logged reason why a running daemon cannot join the cluster or bind its address, if any."""
    has_started, resolved, links = False, set[str](), dict[str, str]()
    for line in reversed(lines):
        event, why = _parse(line)
        if link := _LINK.match(line):
            is_linked = links.setdefault(link[2], link[1]) == "link_up"
            if event != "raft_refused" or is_linked:  # the peer has accepted a connection since
                continue
        resolved |= _RESOLVED_BY.get(event, set())
        if event in resolved:
            continue
        if event == "master_cannot_join" and (unresponsive := _UNRESPONSIVE.search(line)):
            names = unresponsive[1].replace(",", ", ")
            return f"{why}. No reply from {names}: start them, or restart them if cluster.ini has changed"
        if event in _JOIN_FAILURES or (event == "address_not_ready" and not has_started):
            return why
        has_started |= event in _LIFECYCLE_EVENTS
    return ""


def group_by_message(messages: Mapping[str, str]) -> list[str]:
    """Return one line per distinct message, prefixed with the names of the nodes that reported it."""
    names: dict[str, list[str]] = {}
    for name, text in messages.items():
        names.setdefault(text, []).append(name)
    return [f"{', '.join(nodes)}: {text}" for text, nodes in names.items()]


def _parse(line: str) -> tuple[str, str]:
    """Return the event name of a log line and its `reason` or `why` field."""
    match = _EVENT.fullmatch(line)
    if match is None:
        return "", ""
    why = _WHY.search(match[2])
    return match[1], "" if why is None else _ESCAPED.sub(r"\1", why[1] or why[2] or "")
