"""The handover state: what a new mount daemon needs to continue where a dead or restarted one stopped."""
