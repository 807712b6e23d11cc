"""PostgreSQL: a primary, alone or with two standbys, from Debian's or conda-forge's package.

Invariants:
  1. With standbys, a commit waits until the primary and one standby have synced it, like a Raft quorum.
  2. The servers listen only on loopback, and require a random password that no other user can read.
  3. As root, the servers run as `nobody`, because PostgreSQL refuses root. Their data stays on the chosen
     file system.
"""

import contextlib
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

from benchmarks.systems.servers import HOST, START_TIMEOUT_S, Servers, free_ports

NAME: Final = "PostgreSQL"
_DEBIAN: Final = Path("/usr/lib/postgresql")
# Beyond the defaults, these keep checkpoints, vacuum and JIT compilation out of the samples.
_SETTINGS: Final = f"""
listen_addresses = '{HOST}'
unix_socket_directories = ''
fsync = on
synchronous_commit = on
shared_buffers = 256MB
max_wal_size = 4GB
wal_keep_size = 1GB
wal_retrieve_retry_interval = 100ms
checkpoint_timeout = 30min
autovacuum = off
jit = off
random_page_cost = 1.1
"""


def _programs() -> Path | None:
    """Return the directory of the server programs: on the PATH, beside this Python, or Debian's newest."""
    debian = sorted(_DEBIAN.glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    directories = [*os.get_exec_path(), Path(sys.base_prefix, "bin"), *debian]
    found = shutil.which("postgres", path=os.pathsep.join(map(str, directories)))
    return Path(found).resolve().parent if found else None


def _launcher() -> tuple[str, ...]:
    if os.geteuid() != 0:
        return ()
    nobody = pwd.getpwnam("nobody")
    return "setpriv", f"--reuid={nobody.pw_uid}", f"--regid={nobody.pw_gid}", "--clear-groups"


def _can_reach(path: Path) -> bool:
    """Whether the servers' user may enter this directory."""
    return subprocess.run([*_launcher(), "test", "-x", path]).returncode == 0


def skip_reason() -> str | None:
    """Return why PostgreSQL cannot run here, and what to do; or None if it can."""
    if (programs := _programs()) is None:
        return "it is not installed. Install Debian's `postgresql`, or put conda-forge's on the PATH"
    if not _can_reach(programs):
        return f"it runs as `nobody`, who cannot enter {programs}. Install it elsewhere, or do not use root"
    return None


def _reachable(folder: Path) -> Path:
    """Return `folder`, or the temporary directory if the servers cannot enter it (invariant 3)."""
    for candidate in folder, Path(tempfile.gettempdir()):
        if candidate.stat().st_dev == folder.stat().st_dev and _can_reach(candidate):
            return candidate
    raise RuntimeError(f"{NAME} runs as `nobody`, who cannot enter {folder}. Choose another --data-dir.")


class PostgresqlCluster:
    """Running servers, numbered from 0.

    Attributes:
        primary: the primary's number.
        standbys: the standbys' numbers.
    """

    def __init__(self, servers: Servers, programs: Path, standbys: int) -> None:
        self._servers, self._programs, self._ports = servers, programs, free_ports(1 + standbys)
        self.primary, self.standbys = 0, list(range(1, 1 + standbys))

    def __repr__(self) -> str:
        return f"<PostgresqlCluster ports={self._ports} primary={self.primary}>"

    @property
    def address(self) -> str:
        """The primary's connection URL."""
        return self._url(self.primary)

    @property
    def version(self) -> str:
        return self._run("postgres", "--version").split()[2]

    def sql(self, *statements: str, server: int | None = None) -> str:
        """Run each statement in its own transaction, by default on the primary. Return the rows as text."""
        url = self._url(self.primary if server is None else server)
        return self._run("psql", "-XqAt", "-vON_ERROR_STOP=1", *(f"-c{each}" for each in statements), url)

    def start(self) -> None:
        folder, password = self._servers.folder, secrets.token_hex(16)
        for name, text in ("password", password), ("passfile", f"*:*:*:bench:{password}"):
            (folder / name).touch(0o600)
            (folder / name).write_text(text + "\n")
        if self._servers.launcher:
            for path in folder, *folder.iterdir():
                shutil.chown(path, "nobody")
        account = "--username=bench", "--auth=scram-sha-256", "--pwfile=password"
        self._run("initdb", "--no-sync", "--no-locale", "--encoding=UTF8", *account, "0")
        with (folder / "0" / "postgresql.conf").open("a") as settings:
            settings.write(_SETTINGS + "synchronous_standby_names = 'ANY 1 (*)'\n" * bool(self.standbys))
        for standby in self.standbys:
            subprocess.run(["cp", "-a", folder / "0", folder / str(standby)], check=True)
            (folder / str(standby) / "standby.signal").touch()
            with (folder / str(standby) / "postgresql.conf").open("a") as settings:
                settings.write(f"primary_conninfo = '{self.address}'\n")
        for server, port in enumerate(self._ports):
            self._servers.run(self._programs / "postgres", "-D", str(server), "-p", str(port))
        self._servers.wait_until(self._is_settled)

    def settle(self) -> None:
        """Wait until the standbys have replayed everything, so that no turn pays for an earlier one."""
        self._servers.wait_until(self._is_settled)

    def signal(self, server: int, number: int) -> None:
        """Send a signal to all processes of a server. Each has its own process group."""
        pid = self._servers.pids[server]
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            os.kill(pid, number)
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(child), number)

    def promote(self) -> None:
        """Replace the primary with the standby that has received the most, as a failover manager would."""
        received = "SELECT pg_last_wal_receive_lsn() - '0/0'"
        self.primary = max(self.standbys, key=lambda each: int(self.sql(received, server=each)))
        self.standbys.remove(self.primary)
        self.sql("SELECT pg_promote()")
        for standby in self.standbys:
            follow = f"ALTER SYSTEM SET primary_conninfo = '{self.address}'"
            self.sql(follow, "SELECT pg_reload_conf()", server=standby)

    def stop(self) -> None:
        """Abort the servers, also frozen ones. SIGKILL would leave their shared memory behind."""
        for server in range(len(self._servers.pids)):
            self.signal(server, signal.SIGCONT)
            with contextlib.suppress(subprocess.CalledProcessError):  # it has exited already
                self._run("pg_ctl", "stop", "-D", str(server), "-m", "immediate")

    def _url(self, server: int) -> str:
        passfile = quote(str(self._servers.folder / "passfile"))
        return f"postgresql://bench@{HOST}:{self._ports[server]}/postgres?sslmode=disable&passfile={passfile}"

    def _is_settled(self) -> bool | None:
        query = """SELECT count(*) FROM pg_stat_replication
            WHERE sync_state = 'quorum' AND replay_lsn >= pg_current_wal_flush_lsn()"""
        try:
            return int(self.sql(query)) == len(self.standbys) or None
        except subprocess.CalledProcessError:  # it is still starting
            return None

    def _run(self, program: str, *arguments: str) -> str:
        command = [*self._servers.launcher, str(self._programs / program), *arguments]
        done = subprocess.run(
            command, cwd=self._servers.folder, capture_output=True, text=True, timeout=START_TIMEOUT_S
        )
        if done.returncode:
            error = subprocess.CalledProcessError(done.returncode, command)
            error.add_note(done.stderr)
            raise error
        return done.stdout.strip()


@contextlib.contextmanager
def postgresql_cluster(folder: Path, *, standbys: int) -> Iterator[PostgresqlCluster]:
    """Run new servers with their data on the file system of `folder`. Check `skip_reason` first."""
    programs = _programs()
    assert programs is not None
    with Servers("postgresql", _reachable(folder.resolve())) as servers:
        servers.launcher = _launcher()
        cluster = PostgresqlCluster(servers, programs, standbys)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()
