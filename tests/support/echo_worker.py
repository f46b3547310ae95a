"""A worker for tests of `dfs.master.children`: it echoes each frame of its source, with a prefix from the master."""

from dfs.client import DfsClient
from dfs.client.workers.entry import Leader, run_worker


def main(_client: DfsClient, leader: Leader) -> None:
    prefix = leader.receive()
    for frame in leader.source():
        leader.send(prefix + frame)


if __name__ == "__main__":
    run_worker(main)
