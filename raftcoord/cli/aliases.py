"""Other spellings of commands and options. They are accepted, but `--help` shows only one spelling."""

from __future__ import annotations

from typing import Any, Final

import click

_COMMAND_SYNONYMS: Final = (("ls", "list"), ("rm", "remove", "delete"))


class AliasedGroup(click.Group):
    """A group that accepts every synonym of a subcommand's name."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        synonyms = next((names for names in _COMMAND_SYNONYMS if cmd_name in names), ())
        name = next((name for name in (cmd_name, *synonyms) if name in self.commands), cmd_name)
        return super().get_command(ctx, name)


def python_spellings(**options: str) -> dict[str, Any]:
    """Return a group's `context_settings`, with which its commands accept Python's keywords as options.

    Args:
        options: maps a keyword to the option, if the two differ by more than underscores and hyphens.
    """

    def normalize(name: str) -> str:
        return options.get(name.replace("-", "_"), name.replace("_", "-"))

    return {"token_normalize_func": normalize}
