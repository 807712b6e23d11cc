"""How a client finds its token, authenticates, and reports authentication failures."""

import asyncio
import logging
import pickle
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, aio
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.authentication import NONCE_BYTES, PROVE
from raftcoord.protocol.errors import AuthenticationFailed, Code, NotConnected
from raftcoord.protocol.tokens import SECRET_PRINCIPAL, Token
from raftcoord.runtime import MonotonicClock
from raftcoord.runtime.tls import NO_FILES, Certificate
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import RawClient, free_address, serving
from tests.support.tcp_relay import Relay, listen

SECRET = "a secret of the replicas"
TOKEN = Token("worker", b"w" * 32)


def client_of(address: str, secret: str | None = None, **options: Any) -> aio.Client:
    client = aio.Client(address, set_as_default=False, **on_jumping_time(options))
    if secret is not None:
        client._token = TokenSource.of_secret(secret)
    return client


async def test_client_authenticates_with_secret_and_reports_bad_credentials(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        address = server.config.listen
        async with client_of(address, SECRET) as client:
            await aio.Variable("x", client).set(1)
            (connection,) = server.frontend.connections
            assert connection.principal == SECRET_PRINCIPAL
            assert connection.certificate
        for client, text in (
            (client_of(address, "another secret of some"), "the `secret` does not match the cluster's"),
            (client_of(address, token=TOKEN.text), "the cluster has no token 'worker'"),
        ):
            with pytest.raises(AuthenticationFailed, match=text):
                await client.connect()
            await client.close()


async def test_replica_with_a_short_secret_says_how_to_replace_it(tmp_path: Path) -> None:
    async with serving(tmp_path, secret="short") as server:
        client = client_of(server.config.listen, "short")
        with pytest.raises(AuthenticationFailed, match=r"to `secret_old`, and generate a new one .* 32`"):
            await client.connect()
        await client.close()


async def test_audit_log_records_failed_token_authentication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(RawClient, "speaks_tls", True)
    caplog.set_level(logging.INFO, "raftcoord.audit")
    async with serving(tmp_path, secret=SECRET) as server:
        unknown = client_of(server.config.listen, token=TOKEN.text)
        with pytest.raises(AuthenticationFailed):
            await unknown.connect()
        await unknown.close()
        liar = await RawClient.connect(server)
        question = {"token": SECRET_PRINCIPAL, "nonce": bytes(NONCE_BYTES)}
        assert (await liar.hello(PROVE, question))[2] == Code.OK
        assert (await liar.hello("observer", {"proof": bytes(32)}))[2] == Code.UNAUTHENTICATED
    entries: list[Any] = [each.args for each in caplog.records if each.name == "raftcoord.audit"]
    assert [(entry["event"], entry["token"], entry["missing"]) for entry in entries] == [
        ("refused", "worker", "a token of this cluster"),
        ("refused", SECRET_PRINCIPAL, "the secret of this token"),
    ]


async def test_client_detects_tls_man_in_the_middle(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        address, own = free_address(), Certificate(NO_FILES, MonotonicClock())
        await listen(address, lambda: Relay(server.config.listen, tls=True), own)
        client = client_of(address, SECRET)
        with pytest.raises(NotConnected, match="possible man-in-the-middle attack"):
            await client.connect("5s")
        await client.close()
        assert server.metrics.rejected == {}


async def test_client_with_token_never_falls_back_to_plaintext() -> None:
    output: list[bytes] = []

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Act like release 0.1.0, which reads a TLS handshake as an oversized frame."""
        output.append(await reader.read(10_000))
        writer.close()

    address = free_address()
    host, _, port = address.rpartition(":")
    async with await asyncio.start_server(hang_up, host, int(port)):
        client = client_of(address, token=TOKEN.text)
        with pytest.raises(NotConnected, match="does not support TLS"):
            await client.connect("5s")
        await client.close()
    assert output
    assert all(data[:1] == b"\x16" for data in output)


def test_token_file_is_reread_on_each_lookup(tmp_path: Path) -> None:
    file = tmp_path / "token"
    environment = {"RAFTCOORD_TOKEN_FILE": str(file)}
    source = TokenSource(environment=environment)
    with pytest.raises(ValueError, match="cannot read the token"):
        source.find()
    for key in (b"1" * 32, b"2" * 32):
        file.write_text(f"{Token('worker', key).text}\n")
        found = source.find()
        assert found is not None
        assert (found.name, found.key) == ("worker", key)
    environment["RAFTCOORD_TOKEN"] = Token("other", b"3" * 32).text
    assert (source.find() or found).name == "other"
    given = TokenSource(TOKEN.text, environment=environment).find()
    assert given is not None
    assert given.key == TOKEN.secret
    assert TokenSource(environment={"RAFTCOORD_TOKEN": " "}).find() is None
    assert TokenSource("", environment=environment).find() is None


@pytest.mark.parametrize("text", ["worker", TOKEN.text[:-1]])
def test_malformed_token_is_rejected_without_echoing_it(text: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError) as caught:
        aio.Client("127.0.0.1:1", token=text, set_as_default=False)
    assert text not in str(caught.value)
    file = tmp_path / "token"
    file.write_text(text)
    with pytest.raises(ValueError, match="token"):
        TokenSource(environment={"RAFTCOORD_TOKEN_FILE": str(file)}).find()


def test_token_in_path_of_undecodable_file_is_redacted(tmp_path: Path) -> None:
    file = tmp_path / TOKEN.text
    file.write_bytes(b"\x80")
    with pytest.raises(ValueError, match=r"cannot read a token from .* neither UTF-8") as caught:
        TokenSource(environment={"RAFTCOORD_TOKEN_FILE": str(file)}).find()
    assert TOKEN.text.rpartition("_")[2] not in str(caught.value)


def test_token_is_absent_from_client_repr_and_pickle() -> None:
    client = aio.Client("127.0.0.1:1", token=TOKEN.text, set_as_default=False)
    tail = TOKEN.text.rpartition("_")[2]
    for shown in (repr(client), repr(client._token), repr(client._token.find())):
        assert tail not in shown
        assert "www" not in shown
    data = pickle.dumps(client)
    assert TOKEN.secret not in data
    assert tail.encode() not in data


AROUND = [
    *("{}", "{}\n", "{}\r\n", "  {} \n\n", '"{}"\n', "'{}'", "\u201c{}\u201d", "`{}`", "{};", "\ufeff{}"),
    *(
        "export RAFTCOORD_TOKEN={}\n",
        'export RAFTCOORD_TOKEN="{}"',
        "RAFTCOORD_TOKEN = {}",
        "set RAFTCOORD_TOKEN={}",
    ),
    *("$env:RAFTCOORD_TOKEN = '{}'\r\n", "# of the worker\n{}\n", "{} # mine"),
    "RAFTCOORD_ADDRESS=host:7400\nRAFTCOORD_TOKEN={}\nDEBUG=1\n",
]


@pytest.mark.parametrize("around", AROUND)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_token_is_extracted_despite_surrounding_text_and_encoding(
    tmp_path: Path, around: str, encoding: str
) -> None:
    text = around.format(TOKEN.text)
    (tmp_path / "token").write_bytes(text.encode(encoding))
    for environment in ({"RAFTCOORD_TOKEN": text}, {"RAFTCOORD_TOKEN_FILE": str(tmp_path / "token")}):
        found = TokenSource(environment=environment).find()
        assert found is not None
        assert (found.name, found.key) == (TOKEN.name, TOKEN.secret)
    assert TokenSource(text).find() == found


@pytest.mark.parametrize(
    "text", ["{0}\n{1}\n", "RAFTCOORD_TOKEN={0}\nRAFTCOORD_TOKEN={1}\n", "\n", "# nothing"]
)
def test_token_source_rejects_text_with_no_or_two_tokens(text: str) -> None:
    source = TokenSource(
        environment={"RAFTCOORD_TOKEN": text.format(TOKEN.text, Token("b", b"b" * 32).text) + "x"}
    )
    assert source.problem()


@pytest.mark.parametrize("variable", ["RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE"])
async def test_invalid_token_setting_fails_fast_without_reachable_replica(
    monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    """The error is raised even if no replica is reachable."""
    monkeypatch.setenv(variable, "/nonexistent")
    text = variable if variable == "RAFTCOORD_TOKEN" else "No such file"
    started_at = asyncio.get_running_loop().time()
    client = client_of(free_address())
    with pytest.raises(AuthenticationFailed, match=text):
        await client.connect()
    answer = await (await client.request_from_follower("rights"))
    assert answer is not None
    assert answer[0] == Code.UNAUTHENTICATED
    assert text in answer[1]
    await client.close()
    assert asyncio.get_running_loop().time() - started_at < 1


async def test_unknown_token_fails_fast_even_if_another_replica_is_down(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        client = client_of(f"{free_address()},{server.config.listen}", token=TOKEN.text)
        started_at = asyncio.get_running_loop().time()
        with pytest.raises(AuthenticationFailed, match="the cluster has no token 'worker'"):
            await client.connect()
        assert asyncio.get_running_loop().time() - started_at < 2
        await client.close()


async def test_reconnect_waits_while_token_file_is_being_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        text = await asyncio.to_thread(Admin(server.config.listen, secret=SECRET).add_token, "a", write=["*"])
        (tmp_path / "token").write_text(text)
        monkeypatch.setenv("RAFTCOORD_TOKEN_FILE", str(tmp_path / "token"))
        async with client_of(server.config.listen) as client:
            (tmp_path / "token").write_text("")
            for connection in server.frontend.connections:
                connection.close()
            setting = asyncio.ensure_future(aio.Variable("x", client).set(1))
            await asyncio.sleep(0.5)
            (tmp_path / "token").write_text(text)
            await setting
