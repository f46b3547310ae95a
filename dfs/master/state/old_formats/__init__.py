"""Code that only serves older feature levels and the clients of earlier releases.

A cluster lacks the features of higher levels (dfs.rules.feature_level), and also has these limits.

Below level 6:
- `setrep` changes only live files, and `cp -a` warns and makes an ordinary copy.
- Chunk servers count as one machine only if their addresses have the same host.

Below level 5:
- One bad entry stops a pull, and a changed file is sent whole if no snapshot is common. A mirror notices changes that
  its source has lost only if the source had level 5 when the state that it returns to was saved.
- Only a rotation enables a key that a restore has disabled.

Below level 4:
- A restore can issue identifiers twice and brings back old locks. Only one metadata backup is kept.
- `snapshot diff` lists both trees, and misses most extended attributes and unsealed records.
- An expired lease ends all locks of a client, and waiters are not served in order.
- A key needs `write` for everything that `append` permits by its effect, and can remove a quota with its directory.
- A multipart upload has no owner, and a conditional put overwrites all hard links of a file.

Below level 3:
- The first change of a directory after a snapshot copies all its entries, and the copy lasts as long as the snapshot.
- A file has at most 262,144 extents, and `cp -r` and `setrep -R` must fit one command.
- An export pins nothing, so a changed file stays recoverable only for `garbage_grace`.

Below level 2, modes and owners are ignored, and files belong to root after the upgrade.
"""
