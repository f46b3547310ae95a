"""SQLite transactions on one mount: `python -m tests.support.chaos.database_worker DATABASE HISTORY`.

Each transaction inserts a unique ID together with the number of earlier rows. The ID is appended to HISTORY once the
commit has returned. The process exits when its standard input is closed.
"""

import contextlib
import select
import sqlite3
import sys
import uuid
from pathlib import Path

RETRY_S = 0.1  # after an error
BUSY_TIMEOUT_S = 1.0


def is_stopped(wait_s: float) -> bool:
    return bool(select.select([sys.stdin], [], [], wait_s)[0])


def main() -> None:
    database, history = sys.argv[1:]
    with Path(history).open("a", buffering=1, encoding="ascii") as committed:
        while not is_stopped(RETRY_S):
            with (
                contextlib.suppress(sqlite3.Error),
                contextlib.closing(
                    sqlite3.connect(database, timeout=BUSY_TIMEOUT_S, isolation_level=None)
                ) as connection,
            ):
                while not is_stopped(0):
                    row_id = uuid.uuid4().hex
                    connection.execute("begin immediate")
                    connection.execute("create table if not exists rows(id, position)")
                    connection.execute("insert into rows select ?, count(*) from rows", (row_id,))
                    connection.execute("commit")
                    print(row_id, file=committed)


if __name__ == "__main__":
    main()
