"""Maps the cluster's errors to errno values. An error that is not listed here supplies its own."""

import errno
from typing import Final

from dfs import errors

# The classes of errors, each with its errno. The first match applies.
_NUMBERS: Final[tuple[tuple[tuple[type[Exception], ...], int], ...]] = (
    ((errors.InvalidName,), errno.ENAMETOOLONG),  # the kernel and the handlers reject all other invalid names
    ((errors.InvalidArgument,), errno.EINVAL),
    ((errors.Conflict,), errno.ESTALE),
    ((errors.LimitExceeded,), errno.EFBIG),
    ((errors.HasSnapshots,), errno.EBUSY),
    ((errors.NotEnoughServers,), errno.EIO),  # ETIMEDOUT would suggest that the masters have not answered
    ((errors.Unsupported,), errno.EOPNOTSUPP),
    ((errors.ConnectionFailed, errors.NoQuorum, errors.Overloaded), errno.ETIMEDOUT),
)


def error_number(error: BaseException) -> int:
    """Return the errno for an error, or EIO if it has none."""
    if type(error) is OSError:  # fast path: the kernel asks for a missing extended attribute of each new file
        return error.errno or errno.EIO
    if isinstance(error, errors.LimitExceeded) and "links" in error.details:
        return errno.EMLINK
    if errors.is_out_of_space(error):
        return errno.ENOSPC
    for kinds, number in _NUMBERS:
        if isinstance(error, kinds):
            return number
    if isinstance(error, OSError) and error.errno:
        return error.errno
    return errno.EIO
