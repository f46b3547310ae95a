"""Connections through a SOCKS5 proxy, such as that of `ssh -D`. The proxy resolves the host names of the nodes."""

import socket

from python_socks import ProxyConnectionError, ProxyError, ProxyTimeoutError, ProxyType
from python_socks.sync import Proxy

from dfs.errors import ConnectionFailed, DeadlineExceeded
from dfs.rules.addresses import split_address, split_proxy
from dfs.runtime.clock import Deadline


def connect_through(proxy: str, address: str, deadline: Deadline) -> socket.socket:
    """Return a socket that the proxy connects to `address`; raise `ConnectionFailed` or `DeadlineExceeded`.

    OpenSSH reports success at once, and closes the connection if it then cannot reach the address.
    """
    doing = f"connecting to {address} through {proxy}"
    try:
        return Proxy(ProxyType.SOCKS5, *split_proxy(proxy), rdns=True).connect(
            *split_address(address), timeout=deadline.check(doing)
        )
    except ProxyTimeoutError:
        raise DeadlineExceeded(f"the deadline passed while {doing}", address=address) from None
    except ProxyConnectionError:
        why = f"the proxy {proxy} is not reachable; start it (ssh -D), or run `dfs config --unset proxy`"
    except (ProxyError, OSError, UnicodeError) as error:
        why = f"the proxy {proxy} failed ({error}); is it a SOCKS5 proxy, and can it reach that address?"
    raise ConnectionFailed(f"cannot connect to {address}: {why}", address=address)
