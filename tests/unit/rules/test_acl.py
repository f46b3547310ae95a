"""Tests that ACLs and file modes stay consistent."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.errors import InvalidArgument
from dfs.rules import acl

RIGHTS = st.integers(0, 7)
MODES = st.integers(0, 0o7777)


@st.composite
def lists(draw: st.DrawFn) -> bytes:
    """Generate an ACL that the kernel would accept: named entries require a mask."""
    users = [(acl.USER, draw(RIGHTS), number) for number in draw(st.lists(st.integers(0, 5), unique=True, max_size=3))]
    mask = [(acl.MASK, draw(RIGHTS), 0xFFFFFFFF)] if users or draw(st.booleans()) else []
    owner, group, others = ((kind, draw(RIGHTS), 0xFFFFFFFF) for kind in (acl.OWNER, acl.OWNING_GROUP, acl.OTHERS))
    return acl.VERSION + b"".join(struct.pack("<HHI", *entry) for entry in (owner, *users, group, *mask, others))


@given(lists(), MODES)
def test_mode_round_trips_through_an_acl(value: bytes, mode: int) -> None:
    assert acl.mode_of(acl.with_mode(value, mode), mode & ~0o777) == mode
    assert acl.with_mode(value, acl.mode_of(value, mode)) == value


@given(lists(), MODES)
def test_inherited_permissions_are_the_intersection(default: bytes, mode: int) -> None:
    access, made = acl.inherited(default, mode)
    assert made == mode & (~0o777 | acl.mode_of(default, 0)) == acl.mode_of(access, mode)


@pytest.mark.parametrize("value", [b"", acl.VERSION, b"\1\0\0\0", acl.VERSION + b"short", acl.VERSION + bytes(24)])
def test_malformed_acl_is_rejected(value: bytes) -> None:
    with pytest.raises(InvalidArgument):
        acl.mode_of(value, 0)
