"""The HTML report shows the verdict, loads no external resources, and fits the browser window."""

import json
import re
import shutil
import subprocess
from dataclasses import asdict
from pathlib import Path

import pytest

from jepsen_tests.history import HISTORY
from jepsen_tests.run import RESULTS, analyze
from jepsen_tests.settings import Settings

pytestmark = pytest.mark.slow

S = 1_000_000_000
BROWSER = shutil.which("chromium") or shutil.which("google-chrome")
MEASURE = "<script>document.title = document.documentElement.scrollWidth</script>"


def page_of(directory: Path, *, read: int) -> Path:
    """Write the report of a run that sets a register to 1, then to 2, and then reads `read`."""
    calls = [("write", 1, 1), ("cas", [1, 2], [1, 2]), ("add", 1, 1), ("read", None, read)]
    events = []
    for number, (f, value, answer) in enumerate(calls):
        who = {"process": 1, "f": f, "key": "n" if f == "add" else "x", "client": "1:aio", "session": 1}
        events.append({**who, "type": "invoke", "value": value, "time": number * S})
        events.append({**who, "type": "ok", "value": answer, "time": number * S + S // 2})
    (directory / HISTORY).write_text("".join(json.dumps(event) + "\n" for event in events))
    notes: dict[str, object] = {"findings": [], "doubts": [], "left_out": {}}
    settings = asdict(Settings(workload="register", time_limit_s=4))
    (directory / RESULTS).write_text(json.dumps({"settings": settings, "notes": notes}))
    analyze(directory)
    return directory / "report.html"


def test_jepsen_report_loads_no_external_resources(tmp_path: Path) -> None:
    text = page_of(tmp_path, read=2).read_text()
    assert not re.findall(r"""(?:src|href)\s*=\s*["'](?!#)[^"']*//|@import|url\(""", text)


@pytest.mark.skipif(BROWSER is None, reason="needs Chromium")
@pytest.mark.parametrize("width", [420, 1400])
@pytest.mark.parametrize(("read", "verdict"), [(2, "VALID"), (7, "INVALID")])
def test_jepsen_report_shows_verdict_and_fits_browser_width(
    read: int, verdict: str, width: int, tmp_path: Path
) -> None:
    page = page_of(tmp_path, read=read)
    page.write_text(page.read_text() + MEASURE)
    assert BROWSER is not None
    options = ["--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--dump-dom"]
    profile = f"--user-data-dir={tmp_path / 'profile'}"
    command = [BROWSER, *options, profile, f"--window-size={width},900", page.as_uri()]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert f'<h1 class="{verdict}">{verdict}</h1>' in shown
    title = re.search(r"<title>(\d+)</title>", shown)
    assert title is not None
    assert int(title[1]) <= max(width, 500)  # the browser's minimum window width
