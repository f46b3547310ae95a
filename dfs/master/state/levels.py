"""The released feature levels at which the rules of the state machine changed.

A stored journal can hold commands of any level, and a replay must give each command its original result. Under newer
rules, a replay would assign other inode numbers than later commands name, and files would be lost without an error.
The state machine therefore keeps a gate for each constant below. No other code may import this module: a leader
converts an older cluster before it serves anything, so the rest of dfs sees only the levels of dfs.rules.feature_level.

Before you reword an error that a mutation can raise at level 1, give it a template, and keep its old text in
dfs/master/state/old_formats/level1_errors.py.
"""

from typing import Final

LEVEL_FIRST: Final = 1  # that of an empty state, and of the first release
LEVEL_WRITERS: Final = 2  # chunk handles identify their writer, so that an abandoned upload can be collected
LEVEL_NAMES: Final = 2  # a directory cannot be moved, copied or restored so that a path below it exceeds the limits
LEVEL_IMPORTS: Final = 2  # the state records whether it was created by an import
LEVEL_INLINE: Final = 2  # the state can hold the data of small chunks (dfs.master.state.content.inline)
LEVEL_HOLES: Final = 2  # sparse files
LEVEL_ATTRIBUTES: Final = 2  # modes, owners, microsecond times, symbolic links and extended attributes
LEVEL_EMPTY_TARGETS: Final = 2  # a directory can be renamed onto an empty directory
LEVEL_LOCKS: Final = 2  # file locks (dfs.master.state.clients.locks)
LEVEL_COMPACTION: Final = 3  # the leader compacts chunks and extent lists (dfs.master.compaction)
LEVEL_INODES: Final = 3  # the inode index, hard links, the unlinked list, nanoseconds and names of any bytes
LEVEL_KEYS: Final = 3  # access keys (dfs.master.state.clients.keys)
LEVEL_EXTENT_PAGES: Final = 3  # long extent lists are stored in shared pages and located by byte range
LEVEL_KEPT_RANGES: Final = 3  # one `WriteRange` can write several ranges
LEVEL_SCHEDULES: Final = 3  # snapshot schedules (dfs.master.state.cluster.schedules)
LEVEL_HISTORY: Final = 3  # history marks, which reveal masters that went back in time (dfs.master.deletion.rollback)
LEVEL_OBJECTS: Final = 3  # object trees, and extended attributes that end with the content (dfs.net.messages.objects)
LEVEL_LOCK_RETENTION: Final = 4  # an expired lock is kept until another client wants it
LEVEL_LOCK_QUEUES: Final = 4  # lock waiters are served in order
LEVEL_KEY_LIMITS: Final = 4  # a key's excess trash expires early; its replication and share of tables are limited
LEVEL_EFFECTS: Final = 4  # rights are judged by a request's effect, uploads have owners, and `CheckPut` exists
LEVEL_INHERITANCE: Final = 4  # new entries inherit the group and default ACL of their directory (dfs.rules.inheritance)
LEVEL_REMOVED_QUOTAS: Final = 4  # the quota of a removed directory can return (dfs.master.state.tree.quotas)
LEVEL_EMPTIED_DIRECTORIES: Final = 4  # deleting an object never makes its directory a key
LEVEL_FAILURE_DETAILS: Final = 4  # the failure of one file in a batch names the directory of the exceeded quota
LEVEL_WHITEOUTS: Final = 4  # a rename can leave a whiteout
LEVEL_EARLY_TIMES: Final = 4  # times before 1970
LEVEL_ID_SKIPS: Final = 4  # a master that starts to lead skips the identifiers that a lost state may have issued
LEVEL_KEPT_COPIES: Final = 4  # several backups are kept, and so is a newer copy that a restore has passed over
LEVEL_BUCKET_SETTINGS: Final = 4  # a snapshot restore keeps the current S3 settings of a directory
LEVEL_EXPIRY: Final = 4  # `ExpireObjects`; a directory records when it was moved, and an undelete sets the ctime
LEVEL_OBJECT_LINKS: Final = 4  # a conditional put of an object leaves its other hard links unchanged
LEVEL_WRITE_BACK: Final = 4  # directory delegations (dfs.master.state.clients.delegates)
LEVEL_MIRRORS: Final = 4  # a directory receives the snapshots of another cluster (dfs.net.messages.mirrors)
LEVEL_ERASURE: Final = 4  # erasure policies and groups (docs/internals/erasure.md)
LEVEL_WORKING_SETS: Final = 5  # narrowed delegations, and conflicts per change (dfs.master.state.clients.working_sets)
LEVEL_CODED_COPIES: Final = 5  # the compactor's copy of coded data joins an erasure group before any file uses it
LEVEL_EMPTY_STARTS: Final = 5  # an administrator can accept that the masters started empty beside existing data
LEVEL_ENABLED_KEYS: Final = 5  # a disabled key can be enabled with its old secret
LEVEL_PULL_NOTES: Final = 5  # a pull records the source's position and what it lacks, and keeps what the source lost
LEVEL_ANY_SNAPSHOT: Final = 5  # neither long paths nor large sparse files in a directory prevent its snapshot
LEVEL_EDITS: Final = 5  # the masters record recent changes of files, and merge a delayed truncation with them
LEVEL_MACHINES: Final = 6  # the state records the machine and disks of each chunk server, and derives failure domains
LEVEL_VERSIONS: Final = 6  # file versions, their locks and the govern right (docs/internals/versions.md)
LEVEL_FILE_SIZES: Final = 7  # the size limit applies to each file, so sparse files cannot use it up for others
LEVEL_TIMELINES: Final = 7  # a history records its gaps, directories and links (dfs.master.state.versions.timeline)
LEVEL_VERSIONED_LINKS: Final = 7  # a versioned file can get hard links, and each name has its own stamp
LEVEL_CONSENT: Final = 7  # a versioned directory records how long access keys may lock in compliance mode
LEVEL_YIELDING_TAILS: Final = 7  # a tail is sealed when a command needs the quota that it reserves
LEVEL_CREATED: Final = 7  # the state records the feature level at which the cluster was created
LEVEL_HIDDEN_UPLOADS: Final = 7  # an unfinished upload (dfs.rules.partial_names) does not block a bucket's deletion
