"""`raftcoord completion`: shell tab completion."""

import click
from click.shell_completion import get_completion_class

_EPILOG = """\b
Examples:
  eval "$(raftcoord completion bash)"     # in ~/.bashrc
  eval "$(raftcoord completion zsh)"      # in ~/.zshrc
  raftcoord completion fish | source      # in ~/.config/fish/config.fish
"""


@click.command(epilog=_EPILOG)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a tab completion script for your shell."""
    kind = get_completion_class(shell)
    assert kind is not None
    # The script runs `raftcoord` with this variable set, which makes click print completions.
    print(kind(context.find_root().command, {}, "raftcoord", "_RAFTCOORD_COMPLETE").source())
