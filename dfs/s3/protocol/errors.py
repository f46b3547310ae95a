"""S3 error codes, and their mapping from the errors of the client library."""

from typing import Final

from dfs import errors

_CODES: Final = {
    400: """AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest BadRequest EntityTooLarge
        EntityTooSmall IncompleteBody IncorrectNumberOfFilesInPostRequest InvalidArgument InvalidBucketName
        InvalidDigest InvalidPart InvalidPartOrder InvalidPolicyDocument InvalidRequest InvalidRetentionPeriod
        InvalidTag InvalidURI KeyTooLongError MalformedPolicy MalformedPOSTRequest MalformedTrailerError MalformedXML
        MaxPostPreDataLengthExceededError MetadataTooLarge RequestTimeout XAmzContentSHA256Mismatch""",
    403: "AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed SignatureDoesNotMatch",
    404: """NoSuchBucket NoSuchBucketPolicy NoSuchConfiguration NoSuchCORSConfiguration NoSuchKey
        NoSuchLifecycleConfiguration NoSuchObjectLockConfiguration NoSuchPublicAccessBlockConfiguration NoSuchTagSet
        NoSuchUpload NoSuchVersion NoSuchWebsiteConfiguration ObjectLockConfigurationNotFoundError
        OwnershipControlsNotFoundError ReplicationConfigurationNotFoundError
        ServerSideEncryptionConfigurationNotFoundError""",
    405: "MethodNotAllowed",
    409: """BucketAlreadyExists BucketAlreadyOwnedByYou BucketNotEmpty ConditionalRequestConflict InvalidBucketState
        OperationAborted PathConflict""",
    411: "MissingContentLength",
    412: "PreconditionFailed",
    416: "InvalidRange",
    500: "InternalError",
    501: "NotImplemented",
    503: "ServiceUnavailable SlowDown",
    507: "InsufficientStorage",
}
STATUSES: Final = {code: status for status, codes in _CODES.items() for code in codes.split()}

_FROM_DFS: Final[tuple[tuple[tuple[type[Exception], ...], str], ...]] = (
    ((errors.NotFound,), "NoSuchKey"),
    ((errors.NotADirectory, errors.IsADirectory, errors.AlreadyExists, errors.LinkLoop), "PathConflict"),
    ((errors.InvalidName, errors.InvalidArgument), "InvalidArgument"),
    ((errors.LimitExceeded,), "InvalidRequest"),
    ((errors.QuotaExceeded,), "QuotaExceeded"),
    ((errors.DirectoryNotEmpty, errors.HasSnapshots), "BucketNotEmpty"),
    ((errors.AuthenticationFailed,), "AccessDenied"),  # before TokenInvalid: a chunk server's refusal of a key is both
    ((errors.TokenInvalid, errors.InternalError, errors.ChunkCorrupt), "InternalError"),
    ((PermissionError,), "AccessDenied"),
    ((errors.Overloaded,), "SlowDown"),
)


class S3Error(Exception):
    """An error response. `headers` are added to it."""

    def __init__(self, code: str, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message, self.status, self.headers = code, message, STATUSES[code], headers or {}


def from_dfs(error: errors.DfsError, *, is_anonymous: bool = False) -> S3Error:
    """Translate a library error. One without a specific code is treated as temporary, and S3 clients retry it."""
    if is_anonymous:  # the library's message names paths, access keys and servers
        reason = "is full" if errors.is_out_of_space(error) else "has refused the request, or is unavailable"
        return S3Error(from_dfs(error).code, f"The cluster {reason}.")
    if isinstance(error, errors.NotFound) and errors.MISSING_ROOT in error.details:
        return S3Error("NoSuchBucket", "The bucket does not exist.")
    if errors.is_out_of_space(error) and error.details.get(errors.SPACE) != errors.SPACE_FREEING:
        return S3Error("InsufficientStorage", error.message)
    code = next((code for kinds, code in _FROM_DFS if isinstance(error, kinds)), "ServiceUnavailable")
    return S3Error(code, error.message)


def not_implemented(feature: str) -> S3Error:
    return S3Error("NotImplemented", f"dfs does not implement {feature}.")
