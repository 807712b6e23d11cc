"""Entry point for `python -m raftcoord`, which is equivalent to `raftcoord`."""

from raftcoord.cli import main

if __name__ == "__main__":
    main()
