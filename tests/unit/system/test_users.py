"""The wrappers of dfs.system.users call `os` each time, so the tests of a program can replace its functions."""

import os
from unittest import mock

import pytest

from dfs.system import users


@pytest.mark.parametrize(
    ("wrapper", "name"),
    [
        ("user_id", "getuid"),
        ("group_id", "getgid"),
        ("effective_user_id", "geteuid"),
        ("effective_group_id", "getegid"),
        ("group_ids", "getgroups"),
    ],
)
def test_ids_come_from_a_replaced_function_of_os(wrapper: str, name: str) -> None:
    with mock.patch.object(os, name) as replaced:
        assert getattr(users, wrapper)() is replaced.return_value


def test_change_owner_calls_a_replaced_chown() -> None:
    with mock.patch.object(os, "chown") as chown:
        users.change_owner("", 7, 8, follow_symlinks=False)
    chown.assert_called_once_with("", 7, 8, follow_symlinks=False)
