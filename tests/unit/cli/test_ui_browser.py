"""`raftcoord ui` opens its page in sandboxed browsers without exposing its secret to other users."""

from __future__ import annotations

import webbrowser
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

import pytest

from raftcoord.cli.commands import ui as ui_command

URL = "http://127.0.0.1:7500/secret/"


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[str]:
    """The URLs that the browser was asked to open, with `tmp_path` as the home directory."""
    asked: list[str] = []
    monkeypatch.setattr(webbrowser, "open", asked.append)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("WSL_DISTRO_NAME", raising=False)
    return asked


def test_the_page_lies_where_browsers_look_and_only_its_user_reads_it(
    opened: list[str], tmp_path: Path
) -> None:
    with ui_command._open_in_browser(URL, no_browser=False):
        page = Path(url2pathname(urlsplit(opened[0]).path))
        assert page.parents[1] == tmp_path
        assert not page.parent.name.startswith(".")  # snaps cannot read hidden directories
        assert URL in page.read_text("utf-8")
        assert page.parent.stat().st_mode & 0o077 == 0
    assert list(tmp_path.iterdir()) == []


def test_a_user_without_a_home_folder_sees_the_page(
    opened: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "nowhere"))
    with ui_command._open_in_browser(URL, no_browser=False):
        assert URL in Path(url2pathname(urlsplit(opened[0]).path)).read_text("utf-8")


def test_browsers_of_windows_get_the_address(opened: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu")
    with ui_command._open_in_browser(URL, no_browser=False):
        assert opened == [URL]
