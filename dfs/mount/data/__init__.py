"""The content of open files, as programs read and change it."""
