"""`make lint` detects that the web UI has changed since `make screenshot` last ran."""

from pathlib import Path

import pytest
import screenshot


def test_web_ui_screenshot_is_stale_after_page_files_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(screenshot, "PAGE", tmp_path)
    (tmp_path / "app.js").write_text("1")
    png = screenshot.png_of(2, 1, [[0, 0, 0, 255], [9, 9, 9, 0]], b"\0\1")
    assert screenshot.digest_in(png) == screenshot.digest()
    (tmp_path / "app.js").write_text("2")
    assert screenshot.digest_in(png) != screenshot.digest()
    (tmp_path / "app.js").write_text("1")
    (tmp_path / "style.css").touch()
    assert screenshot.digest_in(png) != screenshot.digest()


@pytest.mark.parametrize(
    "path", [screenshot.PICTURE, screenshot.DEADLOCK_PICTURE], ids=lambda path: path.name
)
def test_web_ui_screenshot_is_small_and_stale_without_digest(path: Path) -> None:
    png = path.read_bytes()
    assert len(png) < 150_000
    assert screenshot.digest_in(png.replace(screenshot.KEY, bytes(len(screenshot.KEY)))) is None
