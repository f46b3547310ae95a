"""Tests of what a failed mutation reports about its outcome."""

from types import SimpleNamespace

import pytest

from dfs.client.rpc.masters import Calls
from dfs.errors import AuthenticationFailed
from dfs.net import messages as m
from dfs.runtime.clock import Deadline


@pytest.mark.parametrize("was_resent", [False, True])
def test_a_key_revoked_between_two_attempts_leaves_the_outcome_unknown(was_resent):
    refusal = m.ErrorReply.of(AuthenticationFailed("access key 'alice' was revoked"))
    calls = Calls(SimpleNamespace(call_reporting_resends=lambda *_: (refusal, was_resent)))
    with pytest.raises(AuthenticationFailed, match="was revoked") as raised:
        calls.call(lambda call: m.Delete(call, "/f"), m.DeleteReply, Deadline.after(30))
    assert raised.value.may_have_happened == was_resent
