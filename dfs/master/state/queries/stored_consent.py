"""The stored form of `VersioningStatus.allow_compliance_days`: an optional last element of the settings.

It is no field of `VersioningSettings`, which `ExpireVersions` logs. A mirror at feature level 6 can receive it from its
source, and masters of release 0.6 stop at an unknown field in the log.
"""

from typing import Annotated

import msgspec

from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.roots import SETTINGS_XATTR
from dfs.net.messages import VersioningSettings


class _WithConsent(VersioningSettings, frozen=True, array_like=True, gc=False):
    days: Annotated[int, msgspec.Meta(ge=0)] = 0


def encode_settings(settings: VersioningSettings, consent_days: int) -> bytes:
    return msgspec.msgpack.encode((*msgspec.structs.astuple(settings), consent_days) if consent_days else settings)


def consent_days_of(history: Directory) -> int:
    try:
        return msgspec.msgpack.decode(dict(history.attributes.xattrs).get(SETTINGS_XATTR, b""), type=_WithConsent).days
    except msgspec.MsgspecError, UnicodeDecodeError:  # as in `settings_of`
        return 0
