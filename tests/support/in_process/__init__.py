"""Real master and chunk server services that run inside the test process, without daemons."""
