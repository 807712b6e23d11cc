"""The subcommands of `raftcoord`, one module per group. `raftcoord.cli.app` imports each on demand."""
