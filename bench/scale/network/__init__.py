"""The micro-benchmarks of GFS (SOSP 2003) section 6.1 on links of limited speed, as shares of the network's limit.

Each chunk server and each client has a network namespace with a full-duplex link. The masters' links are not limited.
Unlike in the paper, reads come from the page cache, all servers share one disk, and there is only one switch.
"""
