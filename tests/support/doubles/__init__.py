"""Stand-ins for real things: disks, networks and event loops that a test controls, and naive models to compare with."""
