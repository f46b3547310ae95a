"""Raft for the masters: one log of commands, the same on a majority of disks, applied by all in the same order.

How a command travels:

1. Propose. `dfs.raft.log.RaftLog` gathers what callers want into one entry (`batching` says how long it waits
   for others) and gives it to the leader's `engine`. A follower refuses: nothing is forwarded.
2. Journal. The engine appends the entry to the `journal`. `node`, which has the rhythm, syncs once for all that came in
   a turn of the loop. The leader's own disk counts in the majority only after that.
3. Messages. The engine says what the others must know in messages of `wire`. `transport` has a `link` to each master,
   and lets a message leave only when the journal records that it speaks of are on disk. At the other side the
   `message_filter` judges it before that master's engine takes the `step`.
4. Commit. Followers acknowledge what is on their disks. What a majority holds is committed, and stays for ever.
5. Apply. Each engine gives committed entries to its state machine (`replicated_log`); the leader's results go back to
   the callers. Now and then the whole state becomes a `checkpoint`, and the journal before it is deleted.

A read appends nothing: the leader proves with a round of messages that it still leads (`rounds`).

Around that: `membership` keeps a master with an empty disk from voting, `identity` knows the disks behind the masters'
names, `records` is the format of the journal's files, and `folder` reads the state of a master that does not run.

Elections, log matching and the commit index are the library's, pysyncobj. All else is ours: disk, network, pre-vote,
reads, checkpoints, and the cures of the library's faults (docs/internals/raft-simulation.md). Only
`engine` knows the library.
"""
