"""Renders `raftcoord top` as on a small terminal."""

import io
from typing import Any

from rich.console import Console

from raftcoord.cli.commands.top import _render_to_fit
from raftcoord.console.viewer import Viewer


def screen(view: Any, viewer: Viewer) -> list[str]:
    console = Console(file=io.StringIO(), width=80, height=24)
    lines = console.render_lines(_render_to_fit(*view, viewer.commands, console))
    return ["".join(segment.text for segment in line) for line in lines]
