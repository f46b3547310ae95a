"""The swarm test: each seed combines a random subset of interfaces, features, thresholds and faults."""
