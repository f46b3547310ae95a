"""Re-replication, balancing and garbage collection on the leader: pure planners and the tasks that run them."""
