"""The level of this program: the newest commands, fields, records and behaviour that it understands.

Whatever other nodes, or an earlier program on the same disk, must understand is born with a level. The replicated state
holds the common one. Until all nodes can follow and it is raised, nothing newer is proposed, or written to a disk, so
each node can be rolled back; after that an older program refuses to start instead of guessing.
"""

from __future__ import annotations

from typing import Final

LEVEL_FIRST: Final = 1  # what commit a39331f understands, which tells no level
LEVEL: Final = 3  # the newest level that this program supports
LEVEL_WRITERS: Final = 2  # from here on chunks name their writers, who can give them up (dfs.master.state.sessions)
LEVEL_NAMES: Final = 2  # from here on no directory is put where what is in it has too long a name
LEVEL_IMPORTS: Final = 2  # from here on a state knows that it began with an import
LEVEL_INLINE: Final = 2  # from here on the state may have the bytes of small chunks (dfs.master.state.inline)
LEVEL_BOUND_HELLO: Final = 2  # from here on the older handshake is refused (dfs.net.session)
LEVEL_HOLES: Final = 2  # from here on files may have ranges without a chunk, which are read as zeros
LEVEL_ATTRIBUTES: Final = 2  # from here on files have modes, owners, times in microseconds, links and xattrs
LEVEL_TOGETHER: Final = 2  # from here on many files can be committed all or none (`CommitTogether`)
LEVEL_EMPTY_TARGETS: Final = 2  # from here on a directory can be renamed onto an empty one
LEVEL_LOCKS: Final = 2  # from here on files can be locked (dfs.master.state.locks)
LEVEL_INODES: Final = 3  # the inode index, hard links, the unlinked list, nanoseconds and names of any bytes
