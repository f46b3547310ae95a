"""With close=async: changes that are answered locally under directory delegations, and sent in ordered batches.

Start at `router`, which decides what is deferred. `sender` has the mount's side of the delegation protocol.
"""
