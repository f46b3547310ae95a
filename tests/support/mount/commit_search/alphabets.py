"""The actions and faults that each search combines. All of them together have too many states for a fixed point."""

import inspect
from typing import Final

from tests.support.mount.commit_search import actions
from tests.support.mount.commit_search.choices import Fault
from tests.support.mount.commit_search.search import Alphabet

_ALL_ACTIONS: Final = {
    name: function
    for name, function in inspect.getmembers(actions, inspect.isfunction)
    if function.__module__ == actions.__name__ and not name.startswith("_")
}


def _alphabet(action_names: str, fault_names: str, *, size_max: int, holds_lock: bool = False) -> Alphabet:
    return Alphabet(
        actions=tuple(_ALL_ACTIONS[name] for name in action_names.split()),
        faults=tuple(Fault[name] for name in fault_names.split()),
        size_max=size_max,
        holds_lock=holds_lock,
    )


# Together, these cause every event and every effect.
SMALL: Final = {
    "retries": _alphabet(
        "write_first_byte write_second_byte commit start_sending finish_sending",
        "REFUSED PART_STORED REPLY_LOST",
        size_max=2,
    ),
    "closed-files": _alphabet(
        "write_first_byte commit close open_for_writing other_client_rewrites fetch_status crash",
        "REFUSED COPY_FAILS",
        size_max=1,
    ),
    "rewrites": _alphabet(
        "open_truncating write_first_byte write_second_byte commit close other_client_rewrites fetch_status",
        "PART_STORED NO_CONFLICT",
        size_max=2,
    ),
    "appends": _alphabet(
        "append commit start_sending close other_client_appends crash",
        "REFUSED REQUEST_LOST REPLY_LOST FORGOTTEN CRASH COPY_FAILS",
        size_max=1,
    ),
    "truncations": _alphabet("write_first_byte ftruncate_to_zero commit close", "REFUSED REPLY_LOST", size_max=1),
    "delayed-truncations": _alphabet(
        "open_truncating write_first_byte commit close other_client_appends fetch_status",
        "REFUSED TOO_LATE",
        size_max=2,
    ),
    "restores": _alphabet(
        "write_first_byte commit close restore_masters fetch_status crash",
        "REFUSED REPLY_LOST COPY_FAILS WRITE_DURING_COPY",
        size_max=1,
    ),
    "discards": _alphabet(
        "write_first_byte open_truncating write_beyond_quota lose_lock commit commit_after_pod_left "
        "close_beside_reader",
        "OVER_QUOTA REPLY_LOST WRITE_DURING_COPY",
        size_max=1,
        holds_lock=True,
    ),
    "attributes": _alphabet(
        "write_first_byte write_without_privileges set_mtime punch_hole commit restart_from_copy",
        "REFUSED UNREACHABLE",
        size_max=1,
    ),
}

LARGE: Final = {
    "retries": _alphabet(
        "write_first_byte write_second_byte commit start_sending finish_sending close open_for_writing crash",
        "REFUSED PART_STORED REPLY_LOST CRASH",
        size_max=2,
    ),
    "closed-files": _alphabet(
        "write_first_byte commit start_sending finish_sending close open_for_writing "
        "other_client_rewrites other_client_empties fetch_status",
        "REFUSED REPLY_LOST COPY_FAILS",
        size_max=1,
    ),
    "rewrites": _alphabet(
        "open_truncating write_first_byte write_second_byte commit close other_client_rewrites fetch_status crash",
        "REFUSED PART_STORED NO_CONFLICT COPY_FAILS",
        size_max=2,
    ),
    "appends": _alphabet(
        "append commit start_sending close other_client_appends fetch_status crash",
        "REFUSED REQUEST_LOST REPLY_LOST FORGOTTEN CRASH UNREACHABLE COPY_FAILS",
        size_max=2,
    ),
    "truncations": _alphabet(
        "write_first_byte write_second_byte ftruncate_to_one commit close",
        "REFUSED PART_STORED REPLY_LOST",
        size_max=2,
    ),
    "truncations-by-path": _alphabet(
        "write_first_byte truncate_path_to_zero commit close open_for_writing other_client_rewrites",
        "REFUSED REPLY_LOST",
        size_max=1,
    ),
    "uncertain-truncations": _alphabet(
        "write_first_byte ftruncate_to_zero commit close crash",
        "REFUSED REPLY_LOST FORGOTTEN",
        size_max=1,
    ),
    "delayed-truncations": _alphabet(
        "open_truncating write_first_byte commit start_sending finish_sending other_client_appends fetch_status",
        "REPLY_LOST TOO_LATE",
        size_max=2,
    ),
    "restores": _alphabet(
        "write_first_byte append open_truncating commit close restore_masters fetch_status crash",
        "REFUSED REPLY_LOST UNREACHABLE COPY_FAILS WRITE_DURING_COPY",
        size_max=1,
    ),
    "discards": _alphabet(
        "write_first_byte append open_truncating write_beyond_quota lose_lock commit commit_after_pod_left "
        "close_beside_reader other_client_rewrites fetch_status",
        "OVER_QUOTA NO_OTHER_POD COPY_FAILS WRITE_DURING_COPY",
        size_max=1,
        holds_lock=True,
    ),
    "attributes": _alphabet(
        "write_first_byte write_without_privileges set_mtime punch_hole commit close restart_from_copy "
        "other_client_rewrites",
        "REFUSED REPLY_LOST UNREACHABLE",
        size_max=1,
    ),
    # The only search that ends before its fixed point.
    "everything-briefly": Alphabet(tuple(_ALL_ACTIONS.values()), tuple(Fault), size_max=2, depth_max=3),
}
