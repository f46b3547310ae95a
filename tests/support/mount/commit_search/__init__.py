"""An exhaustive search of the states of one open file, for tests/unit/mount/test_commit_machine.py.

Read the modules in this order:

1. `search` visits each state once, and tries each action in it with each combination of `choices`.
2. `actions` lists what programs, other clients and the daemon can do, and `alphabets` selects those of each search.
3. `world` holds the real `Content` and `Commit` between a fake `cluster` and fake `services`, and `snapshots` reduces
   it to one of finitely many values.
4. `oracle` follows each acknowledged byte, and `observer` checks each step of the state machine.
"""
