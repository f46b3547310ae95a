"""Automatic metadata backups on the leader: schedule, copies on chunk servers, and pinned garbage."""
