"""The masters' real Raft code under simulated faults (`make sim`), and short ways to drive it from a unit test."""
