"""The `admin` command and its subcommands."""
