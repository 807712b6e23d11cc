"""Entry point of `raftcoord-sim`."""

from __future__ import annotations

from raftcoord.cli import run_command_line


def main() -> None:
    """Run `raftcoord-sim` with `sys.argv` and exit with its status."""
    run_command_line("raftcoord.simulator.command")


if __name__ == "__main__":
    main()
