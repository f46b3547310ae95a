"""The micro-benchmarks of GFS (SOSP 2003) section 6.1 on links of limited speed, as shares of the network's limit.

Each chunk server and each client has a network namespace with a full-duplex link. The masters' links are not limited.
Unlike in the paper, reads come from the page cache, all servers share one disk, and there is only one switch.

`tc` limits each link in both directions. Random reads and appends last 12 seconds, and every read is verified. A client
writes 128 MB. GFS ran on separate machines, whose two switches shared an uplink of 1 Gbit/s, which limited its reads to
125 MB/s. It read 320 GB from disks and wrote 1 GB per client, and the paper gives no record size.

Packet headers take 4% of a link, and the limits do not deduct them. A job ends with its slowest client, so the writes
of 16 clients vary by about 7 points between runs. The repair, and the first writes after a link slows down, depend on
where a few chunks land. The leader checks links only while data moves, so those writes still use the slow server. When
a tail fills, the records in transit are sent again to the next one, which costs 16 appenders about a tenth.

Mounts are compared at 50 Mbit/s, because 100 Mbit/s saturate two CPUs. A dfs mount buffers a chunk before it sends it,
and its `fsync` waits for the disks. The kernel's readahead transfers bytes beyond each random read.

docs/reference/performance.md has the main results. In the same runs, which kept the CPUs 11% to 98% busy:

    Job                                                 Clients   MB/s   Limit
    Reads of the same 24 MB of one chunk                     16   30.7    37.5
    Three servers: random reads                               3   30.1    37.5
    Three servers: writes                                     3   10.2    12.5
    Three servers: record appends                             3   10.3    12.5
    One slow server: random reads                            16  121.9   188.8
    One slow server: writes, before it is found slow         16    5.3    62.9
    One slow server: writes, after it is found slow          16   34.3    62.9
    One slow server: record appends, a file per client       16   45.8    62.9

    Share of the limit, dfs / MooseFS    1 mount     4 mounts    16 mounts
    Write and fsync                      83% / 94%   83% / 87%   60% / 76%
    Sequential read                      94% / 96%   87% / 71%   60% / 55%
    Random reads of 4 MB                 72% / 73%   72% / 68%   39% / 39%
"""
