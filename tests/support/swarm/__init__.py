"""The swarm test: each seed combines a random subset of interfaces, features, thresholds and faults.

Each of four clients owns a directory, and changes it through a different interface at each step. All clients read every
directory. Because each file has one writer, the order of its versions is known, and a report can name the faulty
operation. A read must return the last committed version or a later one, and all interfaces must agree at the end.

Besides the checks of checks.py, each error must have its documented cause, no quota may be exceeded, and no daemon may
exit or log a traceback. At the end, the masters' state checksums must be equal, and deleting everything must free all
space. The actors pause while the metadata is copied or restored, so the content of the copy is known exactly; the logs
and the holders cover open tails and calls in flight.

To extend the test:

- An operation is a `@step` function in steps.py, public_reads.py, expiry.py or versions.py. Wrap its call in
  `actor.change`, stating the resulting names and contents, or in `actor.record` if it changes neither.
- An interface subclasses `Interface`. Create it in worker.py, and start its daemon in run.py. Other ways to make a call
  go in its `STYLES`.
- A feature is named in `@step` and set up in run.py, which also injects each fault.
- An administrative event is a method of that name in events.py, and a holder is a `@holder` generator in holders.py.
- A step of the Unix users who share a mount and a gateway is a method in group.py.
- A threshold goes in `THRESHOLDS` in patches.py, with its small values.
- A protocol goes in protocols.py, and a fault of a round in `ROUND_FAULTS` and a method in coordination.py.

Register interfaces, features, faults and events in configuration.py (`INTERFACES`, `FEATURES`, `EVENTS`, `_events`).
"""
