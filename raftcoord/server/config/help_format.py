"""Formats argparse help in the layout of click, which all other commands use.

A replica parses its flags with argparse, so that it runs without the optional `cli` extra.
"""

import argparse
import textwrap
from typing import Final

_WIDTH: Final = 78
_OPTION_WIDTH_MAX: Final = 30  # the description of a longer option starts on the next line
_DESCRIPTION_INDENT: Final = " " * (_OPTION_WIDTH_MAX + 4)


class ClickStyleParser(argparse.ArgumentParser):
    """A parser for options only, whose help has `Usage:`, `Options:` and two aligned columns."""

    def format_usage(self, formatter: object = None) -> str:
        return f"Usage: {self.prog} [OPTIONS]\n"

    def format_help(self, formatter: object = None) -> str:
        actions = sorted(self._actions, key=lambda action: action.dest == "help")  # --help comes last
        sections = (
            self.format_usage().rstrip(),
            _wrap(self.description or "", "  "),
            "\n".join(["Options:", *map(_format_option, actions)]),
            textwrap.indent(self.epilog or "", "  "),
        )
        return "\n\n".join(filter(None, sections)) + "\n"


def _format_option(action: argparse.Action) -> str:
    option = ", ".join(action.option_strings)
    if action.metavar:
        option += f" {action.metavar}"
    description = _wrap(action.help or "", _DESCRIPTION_INDENT)
    if len(option) > _OPTION_WIDTH_MAX:
        return f"  {option}\n{description}"
    return f"  {option:{_OPTION_WIDTH_MAX}}  {description.lstrip()}"


def _wrap(text: str, indent: str) -> str:
    return textwrap.fill(
        text, _WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False
    )
