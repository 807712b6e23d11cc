"""Runs the examples in the manual and checks their output. `pages.py` describes the conventions."""

import contextlib
import importlib.util
import random
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from raftcoord.client.addresses import ADDRESS_ENVIRONMENT
from raftcoord.local.ports import LOOPBACK, ReservedPort, reserve
from tests.manual.pages import Reader, blocks_of, pattern_of

pytestmark = pytest.mark.slow


ROOT = Path(__file__).resolve().parents[2]
MANUAL_ADDRESS = "127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
# The openssl example builds its ports by appending the replica's number to these prefixes.
PORT_PREFIXES = ("127.0.0.1:750", "127.0.0.1:751")
GATEWAY_ADDRESS = "127.0.0.1:7403"
# Dask prints a warning if another scheduler has port 8787, which it binds even without a dashboard.
FREE_DASK_PORT = {"Client(processes=False": 'Client(dashboard_address="127.0.0.1:0", processes=False'}
CLONE = "$HOME/raftcoord"
UP = "$ raftcoord up\n"
PATTERNS = (
    "README.md",
    "docs/getting-started/*.md",
    "docs/concepts/*.md",
    "docs/integrations/*.md",
    "docs/testing/*.md",
    "docs/reference/corner-cases.md",
    "docs/reference/faq.md",
    "docs/operations/tls.md",
    "docs/operations/authentication.md",
)
FILES = [file for pattern in PATTERNS for file in ROOT.glob(pattern)]


def has_something_to_run(page: str) -> bool:
    return any(block.is_run and block.kind in ("python", "console") for block in blocks_of(page))


TEXTS = {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in sorted(FILES)}
PAGES = {name: text for name, text in TEXTS.items() if has_something_to_run(text)}


def reserve_numbered_ports() -> list[ReservedPort]:
    """Reserve three free ports that differ only in their last digit: 1, 2 and 3."""
    for prefix in random.sample(range(2000, 3200), 100):  # below the ephemeral range
        with contextlib.suppress(OSError):
            return reserve(10 * prefix + number for number in (1, 2, 3))
    raise AssertionError("found no three consecutive free ports")


@pytest.fixture
def free_ports(page: str) -> Iterator[dict[str, str]]:
    """Map each of `PORT_PREFIXES` that the page uses to the prefix of three reserved ports."""
    reserved = {prefix: reserve_numbered_ports() for prefix in PORT_PREFIXES if prefix in PAGES[page]}
    yield {prefix: f"{LOOPBACK}:{ports[0].port // 10}" for prefix, ports in reserved.items()}
    for ports in reserved.values():
        for port in ports:
            port.close()


@pytest.fixture
def gateway_address() -> Iterator[str]:
    """A free address in place of the default of `raftcoord http`."""
    with contextlib.closing(ReservedPort()) as port:
        yield port.address


@pytest.mark.parametrize("page", PAGES)
def test_docs_page_examples_print_documented_output(
    page: str,
    up: str,
    address: str,
    free_ports: Mapping[str, str],
    gateway_address: str,
    environment: Mapping[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text = PAGES[page]
    for module in re.findall(r"^<!-- needs: (\w+) -->$", text, flags=re.MULTILINE):
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"{module} is not installed")
    for program in " ".join(re.findall(r"^<!-- needs programs: (.+) -->$", text, flags=re.MULTILINE)).split():
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    environment = {**environment, "RAFTCOORD_HTTP_LISTEN": gateway_address}
    environment["RAFTCOORD_HTTP_URLS"] = f"http://{gateway_address}"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(ADDRESS_ENVIRONMENT, address)
    if UP in text:  # the page's clients must discover the cluster, or the page must export its address
        shown = text.partition(UP)[2].partition("```")[0]
        assert shown.replace(MANUAL_ADDRESS, address) == up
        text = text.replace(UP + shown, "")
    else:
        environment = {**environment, ADDRESS_ENVIRONMENT: address}
    replacements = {**free_ports, MANUAL_ADDRESS: address, GATEWAY_ADDRESS: gateway_address, CLONE: str(ROOT)}
    Reader(tmp_path, environment, replacements | FREE_DASK_PORT).follow(text)


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("```python\nprint(1)\n```\n\n```text\n2\n```\n", "the program printed\n1"),
        ("```console\n$ echo one\ntwo\n```\n", "printed 'one', not 'two'"),
        ("```console\n$ echo one\n```\n\n```console\n$ true\n```\n", r"also printed \['one'\]"),
        ("```console\n$ false\n$ true\n```\n", "exited with 1"),
        ('```python title="x.py"\nprint(3)\n```\n\n```console\n$ python x.py\n4\n```\n', "printed '3'"),
    ],
)
def test_docs_runner_rejects_page_with_wrong_example(
    page: str, message: str, environment: Mapping[str, str], tmp_path: Path
) -> None:
    with pytest.raises(AssertionError, match=message):
        Reader(tmp_path, environment, {}).follow(page)


@pytest.mark.text
def test_docs_runner_skips_only_block_after_not_run_comment() -> None:
    skipped = "<!-- not run: it cannot be -->\n```python\n1 / 0\n```\n"
    run = [block.is_run for block in blocks_of(f"{skipped}\n```python\nx = 1\n```\n\n{skipped}")]
    assert run == [False, True, False]


@pytest.mark.text
def test_docs_pages_do_not_elide_command_output_lines() -> None:
    hiding = re.compile(r"^\$ (raftcoord (?!serve).*)\n(?:(?!\$ |```).*\n)*?…$", re.MULTILINE)
    assert hiding.findall("$ raftcoord status\nHEALTHY\n…\n") == ["raftcoord status"]
    pages = Path(__file__).parents[2].glob("docs/**/*.md")
    assert [(page.name, found) for page in pages for found in hiding.findall(page.read_text("utf-8"))] == []


@pytest.mark.text
def test_docs_output_pattern_allows_only_marked_variation() -> None:
    assert pattern_of("a … c\n…\nend\n").fullmatch("a b c\n1\n2\nend\n")
    assert not pattern_of("fence 7").fullmatch("fence 8")
    assert pattern_of("fence 7", numbers_vary=True).fullmatch("fence 123")
