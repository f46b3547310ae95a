"""All messages of the wire protocol.

Importing this package registers them. Modules that use many of them write `from dfs.net import messages as m`.
"""

from dfs.net.messages.audit import *
from dfs.net.messages.backups import *
from dfs.net.messages.base import *
from dfs.net.messages.batches import *
from dfs.net.messages.changes import *
from dfs.net.messages.chunks import *
from dfs.net.messages.compaction import *
from dfs.net.messages.delegations import *
from dfs.net.messages.disks import *
from dfs.net.messages.erasure import *
from dfs.net.messages.keys import *
from dfs.net.messages.members import *
from dfs.net.messages.mirrors import *
from dfs.net.messages.names import *
from dfs.net.messages.objects import *
from dfs.net.messages.open_files import *
from dfs.net.messages.recovery import *
from dfs.net.messages.relocations import *
from dfs.net.messages.repair import *
from dfs.net.messages.schedules import *
from dfs.net.messages.servers import *
from dfs.net.messages.snapshot_space import *
from dfs.net.messages.statistics import *
from dfs.net.messages.tails import *
from dfs.net.messages.timelines import *
from dfs.net.messages.transport import *
from dfs.net.messages.tree_steps import *
from dfs.net.messages.versions import *
from dfs.net.messages.write_back import *
