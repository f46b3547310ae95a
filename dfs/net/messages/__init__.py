"""All messages of the wire protocol.

Importing this package registers them. Modules that use many of them write `from dfs.net import messages as m`.
"""

from dfs.net.messages.base import *
from dfs.net.messages.changes import *
from dfs.net.messages.chunks import *
from dfs.net.messages.names import *
from dfs.net.messages.open_files import *
from dfs.net.messages.servers import *
from dfs.net.messages.tails import *
