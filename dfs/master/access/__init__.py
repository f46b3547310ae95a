"""Access keys at a master's port: admission, limits, grants, the filtering of replies, and the audit log."""
