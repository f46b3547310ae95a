"""The content of open files: reads, dirty data and commits."""
