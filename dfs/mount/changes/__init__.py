"""The uncommitted changes of a file, and the plan for committing them. No I/O."""
