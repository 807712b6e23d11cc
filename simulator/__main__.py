"""Entry point of `python -m simulator`."""

from raftcoord.cli import run_command_line

if __name__ == "__main__":
    run_command_line("simulator.command")
