"""Keeps sending the changes that a mount still had when it was unmounted, also after a shutdown.

The supervisor of the mount saves the handover state to disk, and then makes attempts to send the changes until one
succeeds. If it is stopped first, the next mount of the cluster runs this package as a program, which loads the saved
state and continues.

- `retries` saves the state, starts the attempts, and decides when to stop.
- `attempt` is one attempt: a new daemon without a FUSE device, which takes over as after a crash.
- `report` lists the changes that were not applied, for the user to find later.
- `__main__` is the program.

Nothing is sent while the saved directory is read-only, because the attempt could not be recorded. The saved changes of
several mounts are sent in no particular order. They stay saved if their key is revoked or their cluster is gone.
"""
