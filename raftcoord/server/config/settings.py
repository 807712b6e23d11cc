"""The settings of one replica: names, types, defaults, meanings, and rules between them.

`sources.py` reads the values from file, environment and flags. This module reads nothing. `raftcoord
serve --help` shows the meanings; docs/configuration.md says more.

Invariants:
  1. A `ServerConfig` that `checked` returned is consistent: no other code validates settings again.
  2. Every refusal is one line that names the setting and says what is right.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Callable
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from msgspec import Meta

from raftcoord.protocol.addresses import is_local, is_loopback, join_address, parse_address
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.sessions import SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN
from raftcoord.raft.interface import EngineConfig
from raftcoord.runtime.tls import TlsFiles

DEFAULT_PEER_ADDRESS: Final = "127.0.0.1:7401"
NAME_CHARACTERS: Final = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-")
NAME_LENGTH_MAX: Final = 64
MEMBERS_MAX: Final = 9
ELECTION_HEARTBEATS_MIN: Final = 4
NO_SECRET: Final = "none"  # as secret_old, while replicas that had no secret get one
SECRET_BYTES_MIN: Final = 16  # a replica proves its secret to anybody, so that strangers can try short ones
BOM: Final = "\ufeff"  # the byte-order mark, with which some editors begin a file
# What manuals of raftcoord have shown as a secret. Whoever has read them knows it.
EXAMPLE_SECRETS: Final = frozenset({"shared by all members", "the same long random text on all members"})

_MIB: Final = 1024 * 1024
TtlMs = Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
_T = TypeVar("_T")


class ConfigError(Exception):
    """The configuration cannot be used; the text is one line for the operator."""


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Bounds on the resources that clients can use in one replica.

    Of `store_bytes_max`, the smallest of all voters counts; 0 is what fits the machine (`server/host/store_limit.py`).
    `frame_bytes_max` is at least 2 MiB, so that a value of the largest size still fits into a frame.
    """

    connections_max: Annotated[
        int,
        Meta(
            ge=1, le=1_000_000, description="connections of clients; further ones are refused: LimitReached"
        ),
    ] = 10_000
    session_ttl_ms_min: Annotated[
        TtlMs, Meta(description="shortest time to live of a session; it replaces a shorter one")
    ] = SESSION_TTL_MS_MIN
    session_ttl_ms_max: Annotated[
        TtlMs, Meta(description="longest time to live of a session; it replaces a longer one")
    ] = SESSION_TTL_MS_MAX
    session_ttl_ms_default: Annotated[
        TtlMs, Meta(description="time to live of a session if its client names none")
    ] = 10_000
    frame_bytes_max: Annotated[
        int,
        Meta(
            ge=2 * _MIB,
            le=FRAME_BYTES_MAX,
            description="size of a message from a client; a longer one closes its connection",
        ),
    ] = FRAME_BYTES_MAX
    in_flight_max: Annotated[
        int,
        Meta(
            ge=1,
            le=100_000,
            description="unanswered requests of one connection; further ones wait, or clients repeat them",
        ),
    ] = 4096
    pending_bytes_max: Annotated[
        int,
        Meta(
            ge=16 * _MIB,
            le=4096 * _MIB,
            description="size of all commands that wait for the log; clients repeat further ones",
        ),
    ] = 64 * _MIB
    store_bytes_max: Annotated[
        int,
        Meta(
            ge=0,
            description="size of the store; 0 for a quarter of the memory or disk, whichever is smaller",
        ),
    ] = 0


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All settings of one replica. Addresses are "host:port", times milliseconds, sizes bytes."""

    name: Annotated[
        str,
        Meta(
            description="name of this replica: letters, digits, `.`, `_`, `-`; "
            "by default that of the one in `peers` whose host is this machine"
        ),
    ]
    data_dir: Annotated[
        str, Meta(description="folder for its log and snapshots; no other replica may use it")
    ]
    listen: Annotated[str, Meta(description="address for clients")] = "127.0.0.1:7400"
    advertise: Annotated[
        str,
        Meta(
            description="address to which clients connect, if it differs from that in `listen`; "
            "if that is a wildcard such as 0.0.0.0, this is the host in `peers`"
        ),
    ] = ""
    peers: Annotated[
        dict[str, str], Meta(description="name and peer address of each replica that forms the cluster")
    ] = {}
    join: Annotated[
        str,
        Meta(description="peer addresses of members, separated by commas: join their cluster, and form none"),
    ] = ""
    found: Annotated[
        bool,
        Meta(
            description="begin a new cluster of this replica alone at once, without time for others to object"
        ),
    ] = False
    peer_listen: Annotated[
        str, Meta(description="address for other replicas, if it differs from that in `peers`")
    ] = ""
    ops_listen: Annotated[str, Meta(description='address for HTTP; "" for no HTTP')] = "127.0.0.1:7402"
    metrics_queues: Annotated[
        str,
        Meta(description="names of queues, separated by commas, of which `/metrics` tells the length"),
    ] = ""
    secret: Annotated[
        str, Meta(description="secret that all replicas share; better set it in the environment or the file")
    ] = ""
    secret_old: Annotated[
        str,
        Meta(
            description="the secret before, which is accepted as well while `secret` is changed; "
            f'"{NO_SECRET}" if there was none'
        ),
    ] = ""
    tls_cert: Annotated[
        str, Meta(description="file with a certificate of your own authority; else the replica makes one")
    ] = ""
    tls_key: Annotated[str, Meta(description="file with the private key of `tls_cert`")] = ""
    tls_ca: Annotated[
        str, Meta(description="file with the authorities that must have signed what other replicas show")
    ] = ""
    heartbeat_ms: Annotated[
        int, Meta(ge=5, le=60_000, description="time between the heartbeats of the leader")
    ] = 75
    election_timeout_ms: Annotated[
        int,
        Meta(
            ge=20,
            le=600_000,
            description="silence of the leader after which the others elect a new one; at least 4 heartbeats",
        ),
    ] = 400
    snapshot_log_bytes: Annotated[
        int, Meta(ge=64 * 1024, description="size of the log after which a snapshot is written")
    ] = 64 * _MIB
    snapshot_log_entries: Annotated[
        int, Meta(ge=100, description="number of log entries after which a snapshot is written")
    ] = 500_000
    verify_every_s: Annotated[
        float, Meta(ge=0, le=30 * 86_400, description="time between comparisons of the replicas; 0 for never")
    ] = 300
    segment_bytes: Annotated[int, Meta(ge=64 * 1024, le=1024 * _MIB, description="size of a log file")] = (
        16 * _MIB
    )
    heal: Annotated[
        Literal["on", "off"],
        Meta(description="on, or off to have people decide what becomes of a damaged or lost disk"),
    ] = "on"
    backup_dir: Annotated[
        str,
        Meta(description="folder in which the leader keeps backups, best on a disk of another machine"),
    ] = ""
    backup_every_s: Annotated[float, Meta(ge=1, le=30 * 86_400, description="time between these backups")] = (
        3600
    )
    backup_keep: Annotated[
        int, Meta(ge=1, le=10_000, description="number of these backups; older ones are removed")
    ] = 24
    limits: Limits = Limits()
    audit: Annotated[
        Literal["changes", "writes"],
        Meta(
            description="what `audit.jsonl` in the data folder has: refusals and what administrators do; "
            "with writes, also each change of an object"
        ),
    ] = "changes"
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"], Meta(description="debug, info, warning or error")
    ] = "info"
    log_format: Annotated[
        Literal["text", "json"], Meta(description="text, or json for one object a line")
    ] = "text"

    def __repr__(self) -> str:
        # The generated repr would put the shared secret into logs and tracebacks.
        return f"<ServerConfig name={self.name!r} listen={self.listen!r} members={sorted(self.members)}>"

    @property
    def members(self) -> dict[str, str]:
        """Name and peer address of every member; a replica without `peers` is a cluster of its own."""
        return self.peers or {self.name: self.peer_listen or DEFAULT_PEER_ADDRESS}

    @property
    def client_address(self) -> str:
        """The address to which clients connect."""
        if self.advertise:
            return self.advertise
        host, port = parse_address(self.listen)
        own = parse_address(self.members[self.name])[0]
        return join_address(own, port) if _is_wildcard(host) else self.listen

    @property
    def local_address(self) -> str:
        """The address to which programs on this machine connect, whatever the others use."""
        host, port = parse_address(self.listen)
        if _is_wildcard(host):
            return join_address("::1" if ":" in host else "127.0.0.1", port)
        return self.listen

    @property
    def is_on_loopback(self) -> bool:
        """Whether only this machine reaches this replica, for clients and for replicas.

        What it tells others counts as well: something may pass on to loopback what comes from a network.
        """
        addresses = self.listen, self.advertise, self.peer_listen, self.members[self.name]
        return all(is_local(address) for address in addresses if address)

    @property
    def client_secrets(self) -> tuple[bytes, ...]:
        """The secrets with which an administrator can prove himself at the port for clients."""
        secrets = [secret.encode() for secret in (self.secret, self.secret_old)]
        return tuple(secret for secret in secrets if len(secret) >= SECRET_BYTES_MIN)

    @property
    def secret_flaw(self) -> str:
        """Why strangers could guess the `secret`; "" if they could not, or do not reach this replica."""
        members = self.members.values()
        if self.is_on_loopback and all(is_local(each) for each in members):
            return ""
        if not self.secret:
            return "is not set, so every program that reaches the peer port can join as a member"
        if self.secret in EXAMPLE_SECRETS:
            return "is an example of the manual, so every reader of that knows it"
        return "" if self.client_secrets else f"is shorter than {SECRET_BYTES_MIN} characters"

    def engine_config(self) -> EngineConfig:
        """Return the settings of the consensus engine.

        The own address may be among those to join, so that all replicas can have the same line.
        """
        join = [address.strip() for address in self.join.split(",") if address.strip()]
        others = [address for address in join if address != self.members[self.name]]
        return EngineConfig(
            name=self.name,
            data_dir=self.data_dir,
            peers=dict(self.members),
            client_address=self.client_address,
            secret=self.secret,
            secret_old={"": None, NO_SECRET: ""}.get(self.secret_old, self.secret_old),
            tls=TlsFiles(self.tls_cert, self.tls_key, self.tls_ca),
            join=tuple(others or join),
            found=self.found,
            listen=self.peer_listen or None,
            heartbeat_ms=self.heartbeat_ms,
            election_timeout_ms=self.election_timeout_ms,
            segment_bytes=self.segment_bytes,
            snapshot_log_bytes=self.snapshot_log_bytes,
            snapshot_log_entries=self.snapshot_log_entries,
            heal=self.heal == "on",
        )


def _is_wildcard(host: str) -> bool:
    """Whether a host is that of a listener on all addresses, in any spelling."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def _is_reachable(address: str) -> bool:
    """Whether others can connect to this host."""
    host, _ = parse_address(address)
    return not (_is_wildcard(host) or is_loopback(host))


def check_name(name: str) -> None:
    """Raise ValueError if this cannot be the name of a replica."""
    if not 0 < len(name) <= NAME_LENGTH_MAX or not NAME_CHARACTERS.issuperset(name):
        raise ValueError(f"{name!r} is not a name: use 1 to {NAME_LENGTH_MAX} letters, digits, '.', '_', '-'")


def _check_setting(setting: str, check: Callable[[str], _T], text: str) -> _T:
    """Return what `check` returns. Raises ConfigError, which names the setting, if that raises ValueError."""
    try:
        return check(text)
    except ValueError as error:
        raise ConfigError(f"{setting}: {error}") from None


def _check_join(config: ServerConfig) -> None:
    if config.found and config.join:
        raise ConfigError("found: a replica with `join` founds no cluster; remove one of the two")
    for address in config.engine_config().join:
        _check_setting("join", parse_address, address)
    own = config.members.get(config.name, "")
    if config.join and _is_wildcard(_check_setting("peers", parse_address, own)[0]):
        raise ConfigError(
            f"peers: members cannot connect to {own}; add --peer {config.name}=HOST:PORT with the address of "
            "this replica as others see it"
        )


def _check_members(config: ServerConfig) -> None:
    if not config.peers:
        _check_setting("peer_listen", parse_address, config.members[config.name])
        return
    if config.name not in config.peers:
        known = ", ".join(sorted(config.peers))
        raise ConfigError(f"peers: this replica, {config.name!r}, is missing; there are {known}")
    if len(config.peers) > MEMBERS_MAX:
        raise ConfigError(f"peers: {len(config.peers)} members are more than the {MEMBERS_MAX} allowed")
    seen: dict[tuple[str, int], str] = {}
    for member, address in config.peers.items():
        _check_setting("peers", check_name, member)
        other = seen.setdefault(_check_setting(f"peers.{member}", parse_address, address), member)
        if other != member:
            raise ConfigError(f"peers: {other!r} and {member!r} have the same address {address}")


def _check_addresses(config: ServerConfig) -> None:
    host, _ = _check_setting("listen", parse_address, config.listen)
    if config.advertise:
        _check_setting("advertise", parse_address, config.advertise)
    elif _is_wildcard(host) and not _is_reachable(config.members[config.name]):
        raise ConfigError(f"advertise: must be set, because clients cannot connect to {config.listen}")
    peer_listen = config.peer_listen or config.members[config.name]
    listeners = {"listen": config.listen, "peer_listen": peer_listen}
    if config.ops_listen:
        listeners["ops_listen"] = config.ops_listen
    seen: dict[tuple[str, int], str] = {}
    for setting, text in listeners.items():
        other = seen.setdefault(_check_setting(setting, parse_address, text), setting)
        if other != setting:
            raise ConfigError(f"{other} and {setting} are the same address {text}")


def _check_tls(config: ServerConfig) -> None:
    if bool(config.tls_cert) != bool(config.tls_key):
        given, missing = ("tls_cert", "tls_key") if config.tls_cert else ("tls_key", "tls_cert")
        raise ConfigError(f"{missing}: must be set, because {given} is")
    if config.tls_ca and not config.tls_cert:
        raise ConfigError("tls_cert: must be set, because tls_ca is: replicas check each other")


def _check_numbers(config: ServerConfig) -> None:
    if config.election_timeout_ms < ELECTION_HEARTBEATS_MIN * config.heartbeat_ms:
        raise ConfigError(
            f"election_timeout_ms: {config.election_timeout_ms} is too short for heartbeat_ms "
            f"{config.heartbeat_ms}; it must be at least {ELECTION_HEARTBEATS_MIN} times as long"
        )
    limits = config.limits
    shortest, default, longest = (
        limits.session_ttl_ms_min,
        limits.session_ttl_ms_default,
        limits.session_ttl_ms_max,
    )
    if not shortest <= default <= longest:
        raise ConfigError(
            f"limits.session_ttl_ms_default: {default} is not between session_ttl_ms_min {shortest} "
            f"and session_ttl_ms_max {longest}"
        )


def _check_backup_dir(config: ServerConfig) -> None:
    data_dir, backup_dir = os.path.abspath(config.data_dir), os.path.abspath(config.backup_dir)
    if config.backup_dir and os.path.commonpath([data_dir, backup_dir]) == data_dir:
        raise ConfigError(f"backup_dir: {config.backup_dir} is in the data folder, and would be lost with it")


def validate_config(config: ServerConfig) -> ServerConfig:
    """Return `config` if its settings fit together.

    Raises:
        ConfigError: they do not.
    """
    _check_setting("name", check_name, config.name)
    if not config.data_dir:
        raise ConfigError("data_dir: must not be empty")
    _check_backup_dir(config)
    _check_members(config)
    _check_addresses(config)
    _check_join(config)
    _check_numbers(config)
    _check_tls(config)
    return config


def check_bootstrap_secret(config: ServerConfig, *, is_new: bool, has_bootstrapped: bool = False) -> None:
    """Refuse a new cluster whose secret strangers can guess. Those of older releases go on with theirs.

    Args:
        is_new: whether this replica has no data yet.
        is_ours: whether it has founded its cluster with a release that refuses such a beginning: then it
            began on loopback, or without this secret.

    Raises:
        ConfigError: the secret is too short, or in a manual.
    """
    if not (has_bootstrapped or (is_new and not config.join)):
        return
    if config.secret in EXAMPLE_SECRETS:
        raise ConfigError(
            "secret: this one is an example of the manual, so every reader knows it; "
            "`openssl rand -hex 16` makes one for all replicas"
        )
    if not (config.is_on_loopback or config.client_secrets):
        which = "a new cluster on a network" if is_new else "a cluster that began on loopback"
        where = "" if is_new else " before it is served on a network"
        raise ConfigError(
            f"secret: {which} needs one of at least {SECRET_BYTES_MIN} characters{where}, the same on all "
            "replicas; `openssl rand -hex 16` makes one"
        )


def config_warnings(config: ServerConfig) -> list[str]:
    """Return warnings about settings that are allowed but probably a mistake, one line each."""
    warnings = []
    count = len(config.members)
    if count % 2 == 0 and not config.join:
        warnings.append(f"peers: {count} members survive no more failures than {count - 1} would")
    loopback = all(is_local(address) for address in config.members.values())
    if not loopback and is_local(config.client_address):
        warnings.append(
            f"advertise: clients on other machines cannot connect to {config.client_address}, so "
            "they find no leader while this replica leads; set listen and advertise"
        )
    if config.secret_flaw:
        before = "this one" if config.secret else f'"{NO_SECRET}"'
        warnings.append(
            f"secret: {config.secret_flaw}; set a long random one, and {before} as secret_old until all "
            "replicas have the new one"
        )
    if config.secret_old == BOM + config.secret:
        warnings.append(
            "secret: its file begins with a byte-order mark, which raftcoord 0.2.0 takes for a part of the "
            "secret, so both are accepted; save the file without it once no replica runs that release"
        )
    elif config.secret_old:
        warnings.append("secret_old: is accepted as well; remove it once all replicas have the new secret")
    return warnings
