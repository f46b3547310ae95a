"""The requests with which the dashboard ends and checks share links. They are not part of the public API."""

from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_ENDED_LINKS


def end_link(client: NamespaceCalls, link_id: bytes, expires_ms: int) -> None:
    """End a link of the client's access key, or any link with the cluster secret."""
    core_of(client).change(lambda call: m.EndShareLink(call, link_id, expires_ms), m.Done)


def check_link(creator: NamespaceCalls, link_id: bytes, expires_ms: int) -> None:
    """Raise `AccessDenied` if a link was ended. The client must act as the creator of the link."""
    core = core_of(creator)
    if core.has_feature_level(LEVEL_ENDED_LINKS):
        core.ask(m.CheckShareLink(link_id, expires_ms), m.Done)
