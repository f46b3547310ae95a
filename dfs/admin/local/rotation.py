"""The steps of rotating the cluster secret, as pure functions of the secret file and the nodes' replies.

Each step returns the new content of the secret file, or raises an error that says why the step is not safe yet.
"""

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dfs.errors import Conflict, DfsError, LimitExceeded, NotFound
from dfs.net.messages import TransportStatus
from dfs.net.security.access_key import SECRET_NUMBER_MAX
from dfs.net.security.keyring import DerivedKeys
from dfs.net.security.secret_file import SECRETS_MAX, Secret, SecretState
from dfs.rules.formatting import names_text

NEW_SECRET_SIZE: Final = 32  # random bytes


@dataclass(frozen=True, slots=True)
class Rotation:
    """The local secret file and each node's reply, by name. `masters` names the nodes that sign tokens."""

    cluster: str
    secrets: Sequence[Secret]
    nodes: Mapping[str, TransportStatus | DfsError]
    masters: Sequence[str] = ()

    def problem(self, name: str) -> str:
        """Return how a node's secrets differ from the local file, or an empty string."""
        status = self.nodes[name]
        if isinstance(status, DfsError):
            return f"does not answer: {status.message}"
        theirs = dict(status.secrets)
        ours = {secret.number: secret for secret in self.secrets if secret.state is not SecretState.KEYS}
        for number, secret in ours.items():
            if number not in theirs:
                return f"lacks secret {number}"
            if not self._has(status, secret):
                return f"has a different secret {number}"
        current = status.secrets[0][0]
        if current not in ours or ours[current].state is not SecretState.CURRENT:
            return f"uses secret {current}"
        extra = sorted(theirs.keys() - ours.keys())
        if extra:
            return f"accepts secret {extra[0]}, which this file does not"
        kept = {secret.number for secret in self.secrets if secret.state is SecretState.KEYS}
        if differing := sorted(kept ^ set(status.key_secrets)):
            return f"{'lacks' if differing[0] in kept else 'still keeps'} secret {differing[0]} for access keys"
        return ""

    def add(self) -> list[Secret]:
        """Add a random secret as the last entry. Nodes accept it, but do not use it yet."""
        if len(self.secrets) >= SECRETS_MAX:
            raise LimitExceeded(f"the secret file has the maximum of {SECRETS_MAX} secrets; drop an old one first")
        used = {secret.number for secret in self.secrets}
        used |= {
            number for status in self._statuses().values() for number in (*dict(status.secrets), *status.key_secrets)
        }
        last = self.secrets[-1].number
        numbers = [*range(last + 1, SECRET_NUMBER_MAX + 1), *range(1, last)]  # 0 means a file that was never rotated
        number = next(number for number in numbers if number not in used)
        return [*self.secrets, Secret(number, secrets.token_bytes(NEW_SECRET_SIZE), SecretState.ACCEPTED)]

    def use(self, number: int, *, is_forced: bool) -> list[Secret]:
        """Make a secret the current one, provided that all nodes accept it."""
        wanted = self._find(number)
        if wanted.state is SecretState.KEYS:
            raise Conflict(
                f"secret {number} was dropped and serves only access keys; add a new one with `dfs secret add`"
            )
        self._require_answers(is_forced)
        if lacking := [name for name, status in self._statuses().items() if not self._has(status, wanted)]:
            raise Conflict(f"secret {number} is missing on {names_text(lacking)}; copy the secret file there first")
        demoted = [
            replace(secret, state=SecretState.ACCEPTED) if secret.state is SecretState.CURRENT else secret
            for secret in self.secrets
        ]
        return [replace(secret, state=SecretState.CURRENT) if secret.number == number else secret for secret in demoted]

    def drop(
        self, number: int, key_names: Sequence[str], token_lifetime_s: float, *, is_forced: bool, is_leaked: bool
    ) -> list[Secret]:
        """Remove a secret that no node uses. Unless it has leaked, keep it for the access keys `key_names`."""
        dropped = self._find(number)
        if dropped.state is SecretState.CURRENT:
            raise Conflict(f"secret {number} is the current one; switch to another with `dfs secret use` first")
        if dropped.state is SecretState.ACCEPTED:
            self._require_answers(is_forced)
            if users := [name for name, status in self._statuses().items() if status.secrets[0][0] == number]:
                raise Conflict(
                    f"secret {number} is still in use on {names_text(users)}; copy the secret file there first"
                )
            if not (is_forced or is_leaked):
                self._require_expired_tokens(number, token_lifetime_s)
        if is_leaked or not key_names:
            return [secret for secret in self.secrets if secret is not dropped]
        if dropped.state is SecretState.KEYS:
            raise Conflict(
                f"these access keys are derived from secret {number}: {names_text(key_names)}; replace each with `dfs "
                "key rotate NAME`, or add --leaked to invalidate them"
            )
        return [replace(secret, state=SecretState.KEYS) if secret is dropped else secret for secret in self.secrets]

    def _statuses(self) -> dict[str, TransportStatus]:
        return {name: status for name, status in self.nodes.items() if isinstance(status, TransportStatus)}

    def _has(self, status: TransportStatus, secret: Secret) -> bool:
        return dict(status.secrets).get(secret.number) == DerivedKeys.of(secret, self.cluster).fingerprint

    def _find(self, number: int) -> Secret:
        for secret in self.secrets:
            if secret.number == number:
                return secret
        known = ", ".join(str(secret.number) for secret in self.secrets)
        raise NotFound(f"the secret file has no secret {number}; it has {known}")

    def _require_answers(self, is_forced: bool) -> None:
        if (silent := self.nodes.keys() - self._statuses().keys()) and not is_forced:
            raise Conflict(
                f"no answer from {names_text(silent)}; start each node, or add --force and copy the secret file to it "
                "before it starts"
            )

    def _require_expired_tokens(self, number: int, token_lifetime_s: float) -> None:
        ages_s = [status.secrets_age_s for name, status in self._statuses().items() if name in self.masters]
        if (left_s := token_lifetime_s - min(ages_s, default=0.0)) > 0:
            raise Conflict(
                f"tokens signed with secret {number} may be valid for another {left_s:.0f} s (token_lifetime); wait, "
                "or add --force, which can fail uploads in progress"
            )
