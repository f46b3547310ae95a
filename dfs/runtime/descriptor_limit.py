"""Raise a daemon's limit on open files."""

import resource

from dfs.runtime.log import get_logger

log = get_logger(__name__)


def raise_descriptor_limit(wanted: int) -> None:
    """Raise the soft RLIMIT_NOFILE to `wanted`, or to the hard limit if that is lower. Never lower it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    if allowed < wanted:
        log.warning("few_descriptors", limit=allowed, wanted=wanted, action="raise ulimit -n")
