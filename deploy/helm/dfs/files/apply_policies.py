#!/usr/bin/env python3
"""Give the buckets below $ROOT the policies in $POLICIES, a JSON object of bucket names and words of `s3.buckets`.

Each gateway pod runs this before it starts, so several may run it at once.

A policy acts as an access key. The chart creates one for each public bucket, which also records that the chart has
published the bucket. Once the values no longer do, the whole policy is removed, even if a user has changed it, because
`mc anonymous set` adds to the existing statements. The policies of all other buckets belong to the users.
"""

import contextlib
import hashlib
import json
import os
import posixpath
import signal
import subprocess
import sys
import tempfile

from dfs.client import DfsClient
from dfs.errors import DfsError, NoAttribute, NotFound
from dfs.net.parts import BUCKET_XATTRS
from dfs.s3.bucket_settings import settings_of
from dfs.web.bucket_presets import policy_content

KEY_PREFIX = "chart-policy."
POLICY_ATTRIBUTE = BUCKET_XATTRS + "policy"
PRIVATE = ("none", "private")


def key_name(path: str) -> str:
    """Return a name that is unique for the bucket's directory, and within the limit of 64 characters."""
    return f"{KEY_PREFIX}{posixpath.basename(path)[:40]}.{hashlib.sha256(path.encode()).hexdigest()[:8]}"


def policy_key_id(client: DfsClient, path: str) -> bytes | None:
    try:
        return settings_of(client.stat(path, with_xattrs=True))["policy"].key_id
    except NotFound, KeyError:
        return None


def remove_policy(client: DfsClient, path: str) -> None:
    with contextlib.suppress(NotFound, NoAttribute):
        client.removexattr(path, POLICY_ATTRIBUTE)


def unpublish(public: dict[str, str], private: list[str]) -> None:
    wanted = set(map(key_name, public))
    with DfsClient.connect() as client:
        for key in client.keys.list():
            if not key.name.startswith(KEY_PREFIX) or key.name in wanted:
                continue
            if key.status(0) != "revoked":
                remove_policy(client, key.root)  # first, so that the next start retries after a failure
                with contextlib.suppress(NotFound):  # another pod has revoked it
                    client.keys.revoke(key.name)
            elif policy_key_id(client, key.root) == key.key_id:  # an administrator has revoked it
                remove_policy(client, key.root)
        for path in private:
            remove_policy(client, path)


def publish(public: dict[str, str]) -> bool:
    keys, directories = {}, {}
    for path, access in public.items():
        document = json.loads(policy_content(access, posixpath.basename(path), ""))
        keys[key_name(path)] = {"path": path, "rights": "read,list,write", "status": "active"}
        directories[path] = {"policy": {"key": key_name(path), "document": document}}
    settings = json.dumps({"format": 1, "keys": keys, "directories": directories})
    with tempfile.TemporaryDirectory() as unused_keys:
        options = ["--allow-public", "--recreate-revoked", "--yes", f"--key-dir={unused_keys}"]
        command = ["dfs", "admin", "settings", "apply", *options, "-"]
        return subprocess.run(command, input=settings, text=True, check=False).returncode == 0  # noqa: S603


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # PID 1 has no default handler
    entries = json.loads(os.environ["POLICIES"]).items()
    policies = {posixpath.normpath(posixpath.join(os.environ["ROOT"], name)): access for name, access in entries}
    public = {path: access for path, access in policies.items() if access not in PRIVATE}
    try:
        unpublish(public, [path for path in policies if path not in public])
    except DfsError as error:
        sys.exit(f"cannot remove the former policies: {error}")
    # An attempt fails if another pod creates one of the keys at the same time, which can happen once for each.
    if public and not any(publish(public) for _ in range(len(public) + 1)):
        sys.exit(1)


if __name__ == "__main__":
    main()
