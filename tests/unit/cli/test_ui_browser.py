"""`raftcoord ui` opens its page in sandboxed browsers without exposing its secret to other users."""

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


def test_cli_ui_writes_private_redirect_page_in_home_directory(opened: list[str], tmp_path: Path) -> None:
    with ui_command._open_in_browser(URL, no_browser=False):
        page = Path(url2pathname(urlsplit(opened[0]).path))
        assert page.parents[1] == tmp_path
        assert not page.parent.name.startswith(".")  # snaps cannot read hidden directories
        assert URL in page.read_text("utf-8")
        assert page.parent.stat().st_mode & 0o077 == 0
    assert list(tmp_path.iterdir()) == []


def test_cli_ui_opens_page_without_home_directory(
    opened: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "nowhere"))
    with ui_command._open_in_browser(URL, no_browser=False):
        assert URL in Path(url2pathname(urlsplit(opened[0]).path)).read_text("utf-8")


def test_cli_ui_passes_url_directly_to_browser_on_wsl(
    opened: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu")
    with ui_command._open_in_browser(URL, no_browser=False):
        assert opened == [URL]
