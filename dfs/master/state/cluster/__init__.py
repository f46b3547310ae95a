"""The tables that describe the cluster: chunk servers, backups, schedules and the history of the state."""
