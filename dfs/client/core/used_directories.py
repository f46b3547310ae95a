"""Keep a directory that is watched or mounted from disappearing with its last S3 object."""

from dfs.client.core import Core
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.directory_keys import IMPLICIT, USED, is_stored
from dfs.rules.feature_level import LEVEL_USED_DIRECTORIES
from dfs.runtime.log import get_logger

log = get_logger(__name__)


def keep_directory(core: Core, path: str) -> None:
    """Mark a directory as used if S3 has created it. The caller can work without the mark, so a failure is logged."""
    try:
        status = core.ask(m.Stat(path, without_totals=True), m.StatReply).status
        is_from_s3 = IMPLICIT in status.xattrs or is_stored(status.xattrs)
        if is_from_s3 and USED not in status.xattrs and core.has_feature_level(LEVEL_USED_DIRECTORIES):
            core.change(lambda call: m.KeepDirectory(call, status.path), m.Done)
    except DfsError as error:
        log.info("directory_not_kept", path=path, reason=error.message)
