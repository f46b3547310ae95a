"""Keeps sending the changes that a mount still had when it was unmounted, also after a shutdown.

The supervisor of the mount saves the handover state to disk, and then makes attempts to send the changes until one
succeeds. If it is stopped first, the next mount of the cluster runs this package as a program, which loads the saved
state and continues.

- `retries` saves the state, starts the attempts, and decides when to stop.
- `attempt` is one attempt: a new daemon without a FUSE device, which takes over as after a crash.
- `report` lists the changes that were not applied, for the user to find later.
- `__main__` is the program.

An attempt updates only the state in memory. The copy on disk is then *outdated*: it may list changes that the cluster
already has. A marker file says so from the start of the attempt until the state is saved again. If the machine crashes
in between, the next process loads an outdated state. So that nothing is applied twice, it commits a file only if that
still has the revision which the state has recorded, and otherwise keeps the changes as a separate copy.

Nothing is sent while the saved directory is read-only, because the marker could not be created. The saved changes of
several mounts are sent in no particular order. They stay saved if their key is revoked or their cluster is gone.
"""
