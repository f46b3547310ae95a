"""The handover state: what a new mount daemon needs to continue where a dead or restarted one stopped.

`state` is the entry point. It keeps `records` in shared memory, in the `formats` that all releases agree on. `saved`
copies that memory to disk when changes remain after an unmount.

A *successor* is the daemon that takes over.
"""
