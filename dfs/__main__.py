"""Run the command line as `python -m dfs`."""

from dfs.cli.main import main

if __name__ == "__main__":
    main()
