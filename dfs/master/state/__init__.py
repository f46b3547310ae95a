"""The tables and command handlers of the masters' state machine, `dfs.master.raft_state`. Deterministic, no I/O."""
