"""Checks that every page is readable in the repository, and that the reference is complete and current."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import generate_reference
import msgspec
import pytest
import site_pages
from class_reference import asyncio_classes, classes, markdown

import raftcoord
from raftcoord import LimitReached, RaftcoordError
from raftcoord.server.config.settings import Limits, ServerConfig
from raftcoord.server.ops.prometheus import ReplicaCollector
from tests.support.autojump_loop import run
from tests.support.server_harness import serving

pytestmark = pytest.mark.text

COMMENT = re.compile(r"<!--.*?-->", re.DOTALL)
PACKAGE = Path(raftcoord.__file__).parent
PAGES = [*sorted(generate_reference.DOCS.rglob("*.md")), *generate_reference.pages_beside_code()]
INTERNALS_BESIDE_CODE = (
    "tests/model/README.md",
    "tests/simulation/README.md",
    "tests/transcripts/operations.md",
    "tools/mutation/README.md",
)


def test_error_reference_gives_cause_and_fix_for_every_error() -> None:
    errors = [error for _, members in generate_reference.error_classes() for error in members.values()]
    assert LimitReached in errors
    for error in errors:
        assert all(generate_reference.cause_and_cure(error))


def test_error_reference_rejects_docstring_without_cause_and_fix() -> None:
    class Silent(RaftcoordError):
        """Something happened."""

    with pytest.raises(ValueError, match="Silent needs paragraphs"):
        generate_reference.cause_and_cure(Silent)


def test_log_events_page_has_a_row_for_every_dask_event() -> None:
    code = "".join(path.read_text("utf-8") for path in (PACKAGE / "dask").rglob("*.py"))
    logged = set(re.findall(r'(?:logger\.\w+|warn_once)\(\s*f?"(dask_\w+)', code))
    assert logged == set(re.findall(r'"(dask_\w+)', code)), "an event may be logged in another way"
    assert {"dask_call_ambiguous", "dask_values_lost"} <= logged
    page = (generate_reference.DOCS / "reference/log-events.md").read_text("utf-8")
    assert re.findall(r"^\| `(dask_\w+)`(?: \| [^|]+){2} \|$", page, re.MULTILINE) == sorted(logged)


def test_every_logged_event_is_documented_or_declared_diagnostic() -> None:
    """A documented event is a stable interface. Any other event belongs in `diagnostic_events.txt`."""
    code = "".join(path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    call = r"(?:(?:logger|\))\.(?:info|warning|error|exception|critical)\(|logger\.log\([^,]+,|warn_once\()"
    logged = set(re.findall(rf'{call}\s*f?"([a-z_]+)[ "]', code))
    assert len(logged) > 150
    page = (generate_reference.DOCS / "reference/log-events.md").read_text("utf-8")
    first_cells = "".join(re.findall(r"^\| (`[^|]+)", page, re.MULTILINE))
    diagnostic = Path(__file__).with_name("diagnostic_events.txt").read_text("utf-8").split()
    listed = {*re.findall(r"`(\w+)`", first_cells), *diagnostic}
    assert logged - listed == set()
    assert [event for event in listed - logged if not re.search(rf'"{event}[ "]', code)] == []


def test_settings_reference_lists_every_setting_with_default() -> None:
    for table, settings in (("", ServerConfig), ("limits", Limits)):
        names = re.findall(r"^\| `(\w+)` \|", generate_reference.settings(table), re.MULTILINE)
        assert names == [field.name for field in msgspec.structs.fields(settings) if field.name != "limits"]
    assert (
        "| `segment_bytes` | 16 MiB | size of a log segment file (64 KiB to 1024 MiB) |"
        in generate_reference.settings()
    )


def test_cli_reference_lists_commands_with_options() -> None:
    text = generate_reference.commands()
    assert "## raftcoord queue put\n" in text
    assert "## raftcoord backup\n" in text
    assert "--dead-letters QUEUE" in text


def test_cli_reference_shows_or_links_every_option_and_exit_code() -> None:
    table, *sections = generate_reference.commands().split("\n## ")
    contexts = list(generate_reference.command_contexts(generate_reference.root_context()))
    assert len(contexts) > 70
    by_title = {section.partition("\n")[0]: section for section in sections}
    common = generate_reference.common_options()
    without_address, with_config = (row.rpartition(" | ")[2] for row in table.splitlines()[-2:])
    for (title, section), context in zip(by_title.items(), contexts, strict=True):
        shown = "".join(section.split())
        links = re.findall(r"^As for \[`(.+?)`\S+: (.*)", section, re.MULTILINE)
        assert "".join(context.command.help.replace("\b", "").split()) in shown
        records = list(filter(None, (each.get_help_record(context) for each in context.command.params)))
        for name, meaning in (record for record in records if record not in common):
            homes = [section, *(by_title[to] for to, names in links if f"`{name.split()[0]}" in names)]
            assert any("".join(f"{name}{meaning}".split()) in "".join(home.split()) for home in homes), name
        if codes := "".join(context.get_help().partition("Exit codes:")[2].split()):
            homes = [section, *(by_title[to] for to, names in links if "the exit codes" in names)]
            assert any(codes in "".join(home.split()) for home in homes)
        name = f"`{title.removeprefix('raftcoord ')}`"
        assert [name not in without_address, name in with_config] == [each in records for each in common]


def cited_in_internals(pattern: str) -> set[Any]:
    """Return the matches of `pattern` in the hand-written parts of the pages about internals."""
    files = [*(generate_reference.DOCS / "internals").glob("*.md"), *PACKAGE.rglob("*.md")]
    files += [site_pages.ROOT / name for name in INTERNALS_BESIDE_CODE]
    pages = [file.read_text("utf-8") for file in files]
    return {match for text in pages for match in re.findall(pattern, generate_reference.PART.sub("", text))}


def test_methods_cited_in_internals_docs_exist() -> None:
    code = "\n".join(path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    methods = cited_in_internals(r"`([A-Z]\w+)\.(\w+)`")
    assert len(methods) > 15
    for owner, method in methods:
        bodies = re.findall(rf"^class {owner}\b.*?(?=^class |^def |\Z)", code, re.MULTILINE | re.DOTALL)
        method_or_field = rf"^    ((async )?def {method}\b|{method}: )"
        assert re.search(method_or_field, "".join(bodies), re.MULTILINE), f"{owner}.{method}"


def test_modules_and_functions_cited_in_internals_docs_exist() -> None:
    paths = cited_in_internals(r"`([a-z_.]+/(?:[a-z_]+/)*(?:\w+\.py)?)`")
    assert len(paths) > 15
    assert [
        path for path in paths if not any((root / path).exists() for root in (PACKAGE, site_pages.ROOT))
    ] == []
    functions = cited_in_internals(r"`(\w+)` in `([\w/]+\.py)`")
    assert functions
    for name, path in functions:
        code = (PACKAGE / path).read_text(encoding="utf-8")
        assert re.search(rf"^(def |async def |class )?{name}\b", code, re.MULTILINE), f"{name} in {path}"


def test_docs_build_rewrites_repository_links_to_site_paths() -> None:
    text = "[a](docs/concepts/clients.md#queue) [b](pyproject.toml) [c](https://x.org/y) [d](CONTRIBUTING.md)"
    assert site_pages.with_links(text, site_pages.ROOT) == (
        "[a](/concepts/clients.md#queue) b [c](https://x.org/y) [d](/internals/contributing.md)"
    )


def problems_in(page: Path, text: str) -> Iterator[str]:
    """Yield the problems that a reader would find in a page's Markdown source, without the built site."""
    seen = COMMENT.sub("", text)
    if not re.match(r"# .+\n", seen.lstrip()) or len(seen.split()) < 10:
        yield "the page is blank"
    if re.search(r"^[`:]{3,}\{", text, re.MULTILINE):
        yield "it has a directive, which only the site understands"
    for part in generate_reference.PART.finditer(text):
        if not COMMENT.sub("", part[0]).strip():
            yield f"{part['name']} is empty"
    for file in re.findall(r"^<!-- the site has here: \w+ (\S+) -->$", text, re.MULTILINE):
        links = [(page.parent / link).resolve() for _, link, _ in site_pages.LINK.findall(seen)]
        if site_pages.ROOT / file not in links:
            yield f"nothing leads to {file}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_docs_pages_are_readable_as_plain_markdown(page: Path) -> None:
    assert list(problems_in(page, page.read_text("utf-8"))) == []


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("<!-- the site has here: file README.md -->\n", "the page is blank"),
        (f"# Changes\n\n{'word ' * 20}\n<!-- the site has here: file README.md -->\n", "nothing leads to"),
        (
            "# Errors\n\n<!-- `make generate` writes this: errors -->\n<!-- until here -->\n",
            "errors is empty",
        ),
        ("# List\n\n```{toctree}\n```\n", "it has a directive"),
    ],
)
def test_docs_check_detects_page_unreadable_as_plain_markdown(text: str, fault: str) -> None:
    assert any(found.startswith(fault) for found in problems_in(generate_reference.DOCS / "page.md", text))


def test_every_generated_part_is_on_a_checked_page() -> None:
    texts = [page.read_text("utf-8") for page in PAGES]
    used = {part["name"] for text in texts for part in generate_reference.PART.finditer(text)}
    assert used == generate_reference.PARTS.keys()


@pytest.mark.parametrize("name", ["docs/page.md", "tests/simulation/README.md"])
def test_docs_generator_detects_and_rewrites_stale_page(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page, docs = tmp_path / name, tmp_path / "docs"
    page.parent.mkdir(parents=True)
    page.write_text(
        "# Promises\n\n<!-- `make generate` writes this: promises -->\nold\n<!-- until here -->\nend\n"
    )
    with pytest.raises(SystemExit, match=f"{name} is out of date: run `make generate`"):
        generate_reference.main(["--check"], docs)
    generate_reference.main([], docs)
    assert capsys.readouterr().out == f"wrote {name}\n"
    text = page.read_text()
    assert "\nold\n" not in text
    assert text.endswith("<!-- until here -->\nend\n")
    generate_reference.main(["--check"], docs)


def test_api_reference_covers_public_classes_and_methods() -> None:
    text = classes("raftcoord")
    assert "\n### Queue.put_many\n" in text
    assert "\n### Lock.acquire\n" in text, "inherited methods are included"
    assert "[`Semaphore.hold`](#lockhold)" in text, "a member that equals `Lock`'s is a link"
    assert "\n### Lock.hold\n" in text
    assert "| `acquire`, `release`, `holders` | `locked`, `hold`, `guard` |" in asyncio_classes()
    assert "- `Queue.work(handler: Callable[[Claim[T]], Awaitable[object]]" in asyncio_classes()
    assert "\n### Lock.id\n" in classes("raftcoord.dask"), "cached properties are included"
    assert "ForwardRef" not in text
    assert " at 0x" not in text
    for name in raftcoord.__all__:
        value = getattr(raftcoord, name)
        if isinstance(value, type) and not issubclass(value, BaseException):
            assert f"## {name}\n" in text


def test_api_reference_converts_docstring_to_markdown() -> None:
    docstring = """Do *this* with `a * b`.

        Args:
            size: how large,
                in bytes.

        Raises:
            ValueError: it is <0.
        """
    assert markdown(docstring) == (
        "Do \\*this\\* with `a * b`.\n\n- `size`: how large,\n  in bytes.\n\n"
        "Raises:\n\n- `ValueError`: it is \\<0."
    )


def test_api_reference_omits_only_entries_with_the_common_wording() -> None:
    docstring = """Wait.

        Args:
            client: the client to use; defaults to the current client.
            timeout: how long to wait for the grant.

        Raises:
            CallTimeout: the queue stayed full.
            TopicDeleted: the topic was deleted.
        """
    assert markdown(docstring) == (
        "Wait.\n\n- `timeout`: how long to wait for the grant.\n\nRaises:\n\n"
        "- `CallTimeout`: the queue stayed full.\n- [`TopicDeleted`](errors.md#topicdeleted)"
    )


def test_reference_lists_replica_metrics_and_request_types(tmp_path: Path) -> None:
    async def look() -> None:
        async with serving(tmp_path) as server:
            listed = re.findall(r"^\| `(\w+)`", generate_reference.metrics(), re.MULTILINE)
            families = list(ReplicaCollector(server.observe, str(tmp_path)).collect())
            assert {family.name for family in families} <= {name.removesuffix("_total") for name in listed}

    run(look())
    requests = re.findall(r"^\| `(\w+)\(", generate_reference.requests(), re.MULTILINE)
    assert {"keep_alive", "look", "member_add", "session_end", "token_rotate", "refusals"} <= set(requests)
