"""The cluster's side of a mount: its requests, leases and lock delegations.

Terms that these modules share:

- A *mutation* is a request that changes the state on the masters. Its *call ID* makes a repetition harmless. Any other
  request is a *query*.
- An *interceptor* wraps the requests on their way to the masters (dfs.client.rpc.interceptors). `client` lists them.
- A daemon that crashes or is upgraded is replaced by the *next daemon*, its successor. The *handover state* is the
  memory that survives this. It includes the *call journal*, from which the successor *replays* unfinished mutations.
- `delegations` explains the two kinds of file locks, and `lost_locks` what happens when one is lost.
"""
