"""Reading lines from standard input: encodings, line endings and all-or-nothing batches."""

import codecs
import json
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import click
import pytest

from raftcoord.cli import stdin_lines
from raftcoord.cli.stdin_lines import put_lines, read_text
from raftcoord.cli.values import parse_value
from raftcoord.protocol.errors import CallTimeout, ValueTooLarge

Feed = Callable[[bytes], None]


@pytest.fixture
def feed(monkeypatch: pytest.MonkeyPatch) -> Feed:
    """Return a function that replaces standard input with the given bytes."""

    def write(descriptor: int, content: bytes) -> None:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)

    def feed_bytes(content: bytes) -> None:
        reader, writer = os.pipe()
        monkeypatch.setattr(stdin_lines, "STDIN", reader)
        threading.Thread(target=write, args=(writer, content)).start()

    return feed_bytes


def values_of(encoding: str | None = None, *, raw: bool | None = None) -> list[Any]:
    put: list[Any] = []
    put_lines(put.extend, encoding, raw=raw)
    return put


@pytest.mark.parametrize(
    ("content", "encoding", "values"),
    [
        (b"1\n--raw\ncaf\xc3\xa9\n", None, [1, "--raw", "café"]),
        (b"1\r\n--raw\r\ncaf\xc3\xa9\r\n", None, [1, "--raw", "café"]),
        (b"1\r\n\r\nlast", None, [1, "last"]),
        (b'{"id": 7}\r{"id": 8}\r', None, [{"id": 7}, {"id": 8}]),
        (b'\n1\n \t\n""\n\n', None, [1, ""]),
        (codecs.BOM_UTF8 + b"1\n2\n", None, [1, 2]),
        (codecs.BOM_UTF8 + b"1\n" + codecs.BOM_UTF8 + b"2\n", None, [1, 2]),
        (codecs.BOM_UTF8, None, []),
        ("1\r\ncafé\r\n".encode("utf-16"), None, [1, "café"]),
        (codecs.BOM_UTF16_BE + "1\ncafé".encode("utf-16-be"), None, [1, "café"]),
        ("1\ncafé\n".encode("utf-32"), None, [1, "café"]),
        ("1\ncafé\n".encode("utf-16-le"), "utf-16-le", [1, "café"]),
        (b"1\ncaf\xe9\n", "latin-1", [1, "café"]),
        ("a\u2028b\x0bc\x85d\n".encode(), None, ["a\u2028b\x0bc\x85d"]),
        (b"", None, []),
        (b"\n", None, []),
        (b"x" * 200_000 + b"\n" + b"1\n" * 50_000, None, ["x" * 200_000, *[1] * 50_000]),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_stdin_lines_decode_any_encoding_and_line_ending(
    feed: Feed, content: bytes, encoding: str | None, values: list[Any]
) -> None:
    feed(content)
    assert values_of(encoding) == values


@pytest.mark.parametrize(
    ("content", "encoding", "text"),
    [
        (
            b"1\n2\ncaf\xe9 noir\n",
            None,
            r"line 3 .* not valid utf-8: byte 0xe9 after 'caf'; .* --encoding latin-1",
        ),
        (b"1\r2\rcaf\xe9\r", None, "line 3 .* after 'caf'"),
        (b"1\ncaf\xc3", None, "line 2 .* not valid utf-8"),
        (b".\0./a.txt\0", None, "NUL byte"),
        (b"a.txt\0b.txt\0", None, "NUL byte"),
        ("1\n".encode("utf-16-le"), "utf-16", "not valid utf-16"),
        ("1\n2\n".encode("utf-16-le"), None, "NUL byte; .* --encoding utf-16-le"),
        (b"1\n\xe9", "ascii", r"line 2 .* not valid ascii: byte 0xe9 after ''$"),
        (b"1\n99999999999999999999\n", None, "line 2 .* 64 bits"),
        (b"1\n2\n" + b"x" * 1_100_000, None, "line 3 .* exceeds the limit"),
        (b"x" * 4_000_000, None, "exceeds the limit of 3,145,728 characters"),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_unreadable_stdin_raises_usage_error_and_writes_nothing(
    feed: Feed, content: bytes, encoding: str | None, text: str
) -> None:
    feed(content)
    put: list[Any] = []
    with pytest.raises(click.UsageError, match=text):
        put_lines(put.extend, encoding, raw=None)
    assert put == []


def test_raw_stdin_lines_are_not_parsed_as_json(feed: Feed) -> None:
    feed(b"1\r\n[2]\r\n\r\n[INFO] up\r")
    assert values_of(raw=True) == ["1", "[2]", "", "[INFO] up"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_stdin_line_ending_can_span_two_reads(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    bursts = [(bytes([byte]), False) for byte in "a\r\n\nb\rc\r\n".encode(encoding)]
    monkeypatch.setattr(stdin_lines, "_read_bursts", lambda: iter([*bursts, (b"", True)]))
    assert values_of(encoding, raw=True) == ["a", "", "b", "c"]


def test_stdin_put_error_reports_number_of_lines_already_written(feed: Feed) -> None:
    put: list[Any] = []

    def put_some(values: list[Any]) -> None:
        if len(put) == 20_000:
            raise CallTimeout("queue 'q' is full")
        put.extend(values)

    feed(b"\n" + b"1\n" * 25_000)
    with pytest.raises(CallTimeout) as raised:
        put_lines(put_some, None, raw=None)
    assert raised.value.__notes__ == ["The first 20,001 lines were written"]


@pytest.mark.parametrize("may_split", [True, False])
def test_oversized_stdin_batch_is_split_only_if_allowed(feed: Feed, may_split: bool) -> None:
    put: list[Any] = []

    def put_few(values: list[Any]) -> None:
        if len(values) > 3:
            raise ValueTooLarge("more items than the queue's maxsize")
        put.extend(values)

    feed(b"".join(b"%d\n" % number for number in range(50)))
    if may_split:
        put_lines(put_few, None, raw=None)
        assert put == list(range(50))
    else:
        with pytest.raises(ValueTooLarge):
            put_lines(put_few, None, raw=None, may_split=False)
        assert put == []


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b'{"a": 1}\n', '{"a": 1}'),
        (codecs.BOM_UTF8 + b"a\r\nb\r\n", "a\r\nb"),
        ("é\r\n".encode("utf-16"), "é"),
        (b"", ""),
        (b"\n\n", "\n"),
    ],
)
def test_single_value_from_stdin_includes_all_lines(feed: Feed, content: bytes, text: str) -> None:
    feed(content)
    assert read_text(None) == text


def test_stdin_value_over_size_limit_is_rejected(feed: Feed) -> None:
    feed(b"x" * 3_200_000)
    with pytest.raises(click.UsageError, match="exceeds the limit of 3,145,728 bytes"):
        read_text(None)


def test_stdin_line_merely_starting_with_bracket_or_quote_stays_text(feed: Feed) -> None:
    lines = ["[INFO] up", "[2026-01-01 10:00] up", "[1] done", '"a","b"', "{name} left", "{'a': 1}"]
    lines += ['["draft"] a.txt', "['x'] y", "[[wiki]] page", "[1, 2) is a range", "[" * 100_000]
    feed("\n".join(lines).encode())
    assert values_of() == lines


DOCUMENTS = [{"id": 1, "text": 'a "}" \\'}, [{"a": []}, "]"], [[1], [2]], {}, "text"]


@pytest.mark.parametrize("burst_bytes", [1, 7, 1000])
def test_multiline_json_on_stdin_is_parsed_as_one_value(
    monkeypatch: pytest.MonkeyPatch, burst_bytes: int
) -> None:
    text = "".join(json.dumps(each, indent=2) + "\r\n" for each in DOCUMENTS) + '{"a": 1,\n\n "b": 2}\nup\n}'
    data = text.encode()
    bursts = [(data[at : at + burst_bytes], False) for at in range(0, len(data), burst_bytes)]
    monkeypatch.setattr(stdin_lines, "_read_bursts", lambda: iter([*bursts, (b"", True)]))
    assert values_of() == [*DOCUMENTS, {"a": 1, "b": 2}, "up", "}"]
    assert values_of(raw=True) == text.splitlines()


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"{\n", "line 1, column 2"),
        (b'1\n\n{"id": 7},\n', "line 3, column 10"),
        (b'{"a": NaN}\n', "line 1, column 7"),
        (b"up\n{\n\nadmin off\n}\n2", "line 4, column 1"),
        (b'{\n{\n"a": 1\n}\n', "line 2, column 1"),
        (b'{"a":\n{"a": 2}\n{"a": 3}\n', "line 3, column 1"),
        (b"[\n1,\n\n", "incomplete"),
        (b'{\n"a": 1\n}\n}\n', "line 4, column 1"),
        (b'// export\n{"a": 1}\n{"a": 2}', "line 1 .* is a comment"),
        (b"```json\n[1, 2]\n```\n", "line 1 .* is a Markdown code fence"),
        (b'Here it is:\n```\n{"a": 1}\n```\n', "line 2 .* is a Markdown code fence"),
        (b"7\n3.11\n3.10\n", "line 3 of standard input, 3.10, would become 3.1"),
    ],
)
def test_broken_json_on_stdin_is_refused_and_writes_nothing(feed, data, problem):
    put = []
    feed(data)
    with pytest.raises(click.UsageError, match=f"{problem}.* --raw"):
        put_lines(put.extend, None, raw=None)
    assert put == []
    feed(data)
    assert values_of(raw=True) == data.decode().splitlines()


def test_truncated_json_on_stdin_is_refused_before_the_stream_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    def bursts() -> Iterator[tuple[bytes, bool]]:
        yield b'{\n"id": 1\n}\n{"id": 2\n', False
        yield b'{"id": 3}\n', False
        pytest.fail("the command waited for more input")

    put: list[Any] = []
    monkeypatch.setattr(stdin_lines, "_read_bursts", bursts)
    with pytest.raises(click.UsageError, match="line 5") as raised:
        put_lines(put.extend, None, raw=None)
    assert (put, raised.value.__notes__) == ([{"id": 1}], ["The first 3 lines were written"])


def test_unterminated_json_on_stdin_is_rejected_at_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    element = b'"' + b"x" * 1_000_000 + b'",\n'
    monkeypatch.setattr(stdin_lines, "_read_bursts", lambda: iter([(b"[\n", False), *[(element, False)] * 4]))
    with pytest.raises(click.UsageError, match=r"document on line 1 .* exceeds the limit"):
        values_of()


def test_markdown_text_and_commit_hashes_on_stdin_stay_text(feed: Feed) -> None:
    lines = ["# Steps", "```", "make test", "```", "~~~~^^^", "77950e8"]
    feed("\n".join([*lines, "[\n1.10\n]"]).encode())
    assert values_of() == [*lines, [1.1]]


def test_stdin_with_json_keeps_numbers_and_documents_without_a_warning(feed: Feed, capsys) -> None:
    feed(b'19.90\n\n77950e8\n[1,\n2]\n{\n"a": "["\n}\n"text"\n')
    assert values_of(raw=False) == [19.9, 77950e8, [1, 2], {"a": "["}, "text"]
    assert not capsys.readouterr().err


@pytest.mark.parametrize("bad", [b"text", b"[INFO] up", b"}", b'{"a": 1', b"[1,,\n2]"])
def test_stdin_with_json_refuses_other_text(feed: Feed, bad: bytes) -> None:
    feed(b"1\n" + bad + b"\n")
    with pytest.raises(click.UsageError, match="not valid JSON at line 2"):
        values_of(raw=False)


@pytest.mark.parametrize("raw", [None, False])
@pytest.mark.parametrize(
    "text",
    ['["a.jpg",\n "b.jpg"]', '["a"\r\n,"b"\r\n]', "  [1, 2,\n\n 3]", "[[1, 2],\n [3]]", '[null, {"a":\n1}]'],
)
def test_stdin_array_wrapped_over_lines_is_one_value(feed: Feed, text: str, raw: bool | None) -> None:
    feed(f"{text}\n{text}\n".encode())
    assert values_of(raw=raw) == [json.loads(text)] * 2


@pytest.mark.parametrize(
    "text", ['["a",\n"b"', '["a",\n"b",]', '["a", 4,]', '["a",\nb]', '// files\n["a",\n"b"]']
)
def test_broken_wrapped_array_is_refused(feed: Feed, text: str) -> None:
    feed(text.encode())
    with pytest.raises(click.UsageError, match="--raw"):
        values_of()
    with pytest.raises(click.UsageError, match="--raw"):
        parse_value(text, raw=None)


def test_stdin_text_with_an_open_bracket_stays_text(feed: Feed) -> None:
    lines = ["[INFO up", "[1, 2) is a range", "[2027-01-09 12:00 started", '["unclosed']
    feed("\n".join(lines).encode())
    assert values_of() == lines
