"""A token or certificate file on a stalled mount holds up new connections, and nothing else."""

import asyncio
import contextlib
import shutil
import threading

import pytest

from raftcoord import Admin, NotConnected, aio
from raftcoord.client import token_source
from raftcoord.client.net import file_reader
from raftcoord.client.process import green
from raftcoord.client.reads import follower_reads
from raftcoord.client.token_source import TlsSource, TokenSource
from raftcoord.protocol.tokens import Token
from tests.support.autojump_loop import let_pass, until
from tests.support.company_ca import Company
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import free_address, leader_and_followers, serving, serving_three

SECRET = "a secret of the replicas"
OLD, NEW = (Token("worker", key * 32) for key in (b"o", b"n"))


class Mount:
    """Stalls each read of `path` after it has fetched the contents, until `resume` is called."""

    def __init__(self):
        self.path, self.reads = None, 0
        self._resumed = threading.Event()
        self.resume = self._resumed.set

    def around(self, read):
        def stalling(path):
            contents = read(path)
            if path == str(self.path):
                assert threading.current_thread() is not threading.main_thread(), "the event loop reads"
                self.reads += 1
                self._resumed.wait(60)
            return contents

        return stalling


@pytest.fixture
def mount(monkeypatch):
    mount = Mount()
    for name in ("load_token_file", "read_pem_file"):
        monkeypatch.setattr(token_source, name, mount.around(getattr(token_source, name)))
    # Virtual time follows real time while a thread reads.
    monkeypatch.setattr(file_reader, "STALL_S", 0)
    monkeypatch.setattr(follower_reads, "STALL_S", 0.01)
    yield mount
    mount.resume()


@pytest.fixture
def token_file(tmp_path, monkeypatch):
    (tmp_path / "token").write_text(OLD.text)
    monkeypatch.setenv("RAFTCOORD_TOKEN_FILE", str(tmp_path / "token"))
    return tmp_path / "token"


def new_client(address, **options):
    return aio.Client(address, set_as_default=False, **on_jumping_time(options))


async def add_token(server, file):
    admin = Admin(server.config.listen, secret=SECRET)
    file.write_text(await asyncio.to_thread(admin.add_token, "worker", write=["*"]))


@pytest.mark.parametrize("what", ["the token file", "client_cert", "client_key", "server_ca"])
async def test_timeout_and_one_warning_name_the_stalled_file(what, mount, token_file, caplog, monkeypatch):
    monkeypatch.setattr(file_reader, "STALL_WARN_AFTER_S", 0.1)
    company, key = Company(token_file.parent), token_file.with_name("key")
    shutil.copy(company.client_file, key)
    files = {"client_cert": company.client_file, "client_key": key, "server_ca": company.root_file}
    mount.path = files.get(what, token_file)
    problem = f"The client is still reading {what} {str(mount.path)!r}: check its file system"
    for _ in range(2):
        async with contextlib.AsyncExitStack() as stack:
            client = new_client(free_address(), **files)
            stack.push_async_callback(client.close)
            connecting = asyncio.create_task(client.connect())
            await until(lambda: mount.reads)
            with pytest.raises(NotConnected) as error:
                await client.connect(0.15)
            connecting.cancel()
        assert str(error.value).endswith(problem)
    [warning] = [each for each in caplog.records if "file_read_stalled" in each.msg]
    assert problem in warning.args[0]
    assert mount.reads == 1


@pytest.mark.parametrize("value", [OLD.text, "-----BEGIN PRIVATE KEY-----\nprivate"])
async def test_secret_in_place_of_a_stalled_path_is_not_shown(value, mount, monkeypatch):
    monkeypatch.setattr(token_source, "load_token_file", mount.around(lambda path: None))
    source, mount.path = TokenSource(environment={"RAFTCOORD_TOKEN_FILE": value}), value
    loading = asyncio.create_task(source.load())
    await until(lambda: mount.reads)
    assert "the token file" in source.stall
    assert value[-7:] not in source.stall
    loading.cancel()


async def test_read_that_has_just_started_is_not_blamed(mount, token_file, monkeypatch):
    monkeypatch.setattr(file_reader, "STALL_S", 60)
    source, mount.path = TokenSource(), token_file
    loading = asyncio.create_task(source.load())
    await until(lambda: mount.reads)
    assert not source.stall
    loading.cancel()


async def test_later_callers_share_one_read_that_starts_after_their_calls(mount, token_file):
    mount.path = token_file
    first = asyncio.create_task(TokenSource().load())
    await until(lambda: mount.reads)
    token_file.write_text(NEW.text)
    cancelled, *later = (asyncio.create_task(TokenSource().load()) for _ in range(4))
    await let_pass(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    mount.resume()
    keys = [credential.key for credential in await asyncio.gather(first, *later)]
    assert (keys, mount.reads) == ([OLD.secret, *[NEW.secret] * 3], 2)


async def test_token_that_is_rotated_while_a_certificate_stalls_is_used(mount, token_file):
    mount.path = Company(token_file.parent).client_file
    loading = asyncio.create_task(TokenSource(tls=TlsSource(client_cert=mount.path)).load())
    await until(lambda: mount.reads)
    token_file.write_text(NEW.text)
    mount.resume()
    assert (await loading).key == NEW.secret


async def test_file_is_read_directly_if_no_thread_can_start(token_file, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    for _ in range(2):
        assert (await TokenSource().load()).key == OLD.secret
    monkeypatch.undo()


async def test_credential_without_files_needs_no_thread(token_file, monkeypatch):
    monkeypatch.setattr(green, "native_thread", None)
    assert (await TokenSource(NEW.text).load()).key == NEW.secret
    monkeypatch.setenv("RAFTCOORD_TOKEN", NEW.text)
    assert (await TokenSource().load()).key == NEW.secret


async def test_subscriber_falls_back_to_the_open_connection(mount, token_file, tmp_path):
    async with serving(tmp_path / "replica", secret=SECRET) as server:
        await add_token(server, token_file)
        async with new_client(server.config.listen) as client:
            sub = await aio.Sub("news", client=client, read_from_followers=True)
            mount.path = token_file
            for number in range(3):
                getting = asyncio.create_task(sub.get())
                await let_pass(0.1)
                await aio.Pub("news", client=client).put(number)
                assert await asyncio.wait_for(getting, 20) == number
            assert mount.reads == 1


@pytest.mark.slow
async def test_standby_connection_needs_no_file(mount, token_file, tmp_path):
    async with serving_three(tmp_path, secret=SECRET) as servers:
        leader, _ = await leader_and_followers(servers)
        await add_token(leader, token_file)
        async with new_client(leader.config.listen) as client:
            standby = client.core._standby
            await until(lambda: len(standby) == 2)
            mount.path, answered_at = token_file, standby._ready[0].answered_at
            await let_pass(300)
            assert (len(standby), mount.reads) == (2, 0)
            assert standby._ready[0].answered_at > answered_at


def test_files_are_read_on_a_loop_that_accepts_no_foreign_executor(token_file):
    class Loop(asyncio.SelectorEventLoop):  # as in trio-asyncio
        def run_in_executor(self, executor, function, *arguments):
            assert executor is None
            return super().run_in_executor(None, function, *arguments)

    with asyncio.Runner(loop_factory=Loop) as runner:
        assert runner.run(file_reader.wait_for_read(token_file.read_text)) == OLD.text
