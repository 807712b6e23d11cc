"""Certificates as companies issue them: short lives, issuing CAs as trust anchors, and renewed CAs."""

import time
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from raftcoord.http_api.metrics import HttpMetrics
from raftcoord.runtime.clock import MonotonicClock
from raftcoord.runtime.tls import Certificate, CertificateExpiry, ClientGate, TlsFiles
from raftcoord.server.__main__ import main
from raftcoord.server.ops.prometheus import make_registry
from tests.support.company_ca import CLIENT_AUTH, SERVER_AUTH, Company, Issued, flags_of, install
from tests.support.server_harness import serving

DAY_S = 86_400
BOTH = SERVER_AUTH, CLIENT_AUTH
ROOT = Issued("root")


def loaded(directory: Path, own: Issued, *trusted: Issued, kind=Certificate) -> Certificate:
    path, ca = own.write(directory / "own"), b"".join(each.pem for each in trusted)
    certificate = kind(TlsFiles(path, path, install(directory / "ca", ca) if ca else ""), MonotonicClock())
    certificate.load()
    return certificate


def days_left(certificate: Certificate) -> dict[str, int]:
    return {file.setting: round((file.at_s - time.time()) / DAY_S) for file in certificate.expiries()}


@pytest.mark.parametrize(
    ("lifetime_days", "window_days"),
    [
        (1, 1 / 8),
        (14.9, 14.9 / 8),
        (15, 15 / 4),
        (30, 7.5),
        (45, 11.25),
        (88.9, 88.9 / 4),
        (89, 30),
        (365, 30),
    ],
)
def test_certificate_is_due_by_its_lifetime(lifetime_days, window_days):
    file = CertificateExpiry("tls_cert", "cert", 0, lifetime_days * DAY_S)
    assert [file.is_due(offset_s - window_days * DAY_S) for offset_s in (-1, 1, 99 * DAY_S)] == [
        False,
        True,
        True,
    ]


@pytest.mark.parametrize(
    ("age_days", "left_days", "is_due"), [(2 / 3, 1 / 3, 0), (23 / 24, 1 / 24, 1), (24, 6, 1), (37, 8, 1)]
)
async def test_replica_and_gateway_report_a_late_certificate_renewal(tmp_path, age_days, left_days, is_due):
    own = Issued("r1", ROOT, *BOTH, age_days=age_days, left_days=left_days)
    gateway = HttpMetrics(lambda name: 0, loaded(tmp_path, own))
    async with serving(tmp_path, tls_cert=str(tmp_path / "own"), tls_key=str(tmp_path / "own")) as server:
        assert ("tls_cert ends" in server.operator_warnings().warnings()) == is_due
        for registry in (make_registry(server.observe, str(tmp_path)), gateway):
            samples = dict(line.rsplit(" ", 1) for line in generate_latest(registry).decode().splitlines())
            assert float(samples['raftcoord_certificate_due{setting="tls_cert"}']) == is_due
            left_s = float(samples['raftcoord_certificate_left_seconds{setting="tls_cert"}'])
            assert left_s == pytest.approx(left_days * DAY_S, abs=600)


@pytest.mark.parametrize(("ca_days", "reported"), [(20, 20), (1, 1), (40, 1)])
def test_daily_certificate_does_not_hide_its_expiring_ca(tmp_path, ca_days, reported):
    issuing = Issued("issuing", ROOT, age_days=1000, left_days=ca_days)
    certificate = loaded(tmp_path, Issued("r1", issuing, *BOTH, left_days=1))
    assert days_left(certificate) == {"tls_cert": reported}
    assert certificate.expiries()[0].is_due(time.time()) == (ca_days < 30)


def test_certificate_expiry_follows_several_presented_intermediates(tmp_path):
    issuing = Issued("issuing", Issued("policy", ROOT, left_days=50))
    certificate = loaded(tmp_path, Issued("r1", issuing, *BOTH), ROOT)
    assert days_left(certificate) == {"tls_cert": 50, "tls_ca": 3650}


def test_issuing_ca_is_a_trust_anchor_that_excludes_its_siblings(tmp_path):
    issuing, sibling = Issued("issuing", ROOT), Issued("sibling", ROOT)
    assert loaded(tmp_path, Issued("r1", issuing, *BOTH), issuing).handshake_problem() == ""
    assert "would reject" in loaded(tmp_path, Issued("r1", sibling, *BOTH), issuing).handshake_problem()


def test_trusted_copy_of_a_renewed_ca_counts_as_in_openssl(tmp_path):
    renewed = Issued("issuing", ROOT, left_days=1000)
    old, expired = (
        Issued("issuing", ROOT, age_days=400, left_days=left, key=renewed.key) for left in (2, -1)
    )
    own = Issued("r1", renewed, *BOTH, left_days=365)
    for trusted, ca_days in (([old], 2), ([expired], -1), ([expired, renewed], 1000), ([], 3650)):
        certificate = loaded(tmp_path, own, *trusted, ROOT)
        assert days_left(certificate) == {"tls_cert": 365, "tls_ca": ca_days}
        assert ("has expired" in certificate.handshake_problem()) == (ca_days < 0)


def test_client_ca_expires_with_its_last_issuing_ca(tmp_path):
    own = Issued("r1", ROOT, *BOTH, left_days=365)
    old, new = Issued("old", ROOT, left_days=5), Issued("new", ROOT, left_days=900)
    older_root = Issued("root", left_days=100, key=ROOT.key)
    first = Issued("first")
    second = Issued("second", first, left_days=7)
    crossed = Issued("first", second, left_days=9, key=first.key)
    for trusted, days in (
        ([ROOT], 3650),
        ([ROOT, old], 5),
        ([older_root, ROOT, old], 5),
        ([ROOT, old, new], 900),
        ([older_root, new], 100),
        ([second, crossed], 7),
    ):
        gate = loaded(tmp_path, own, *trusted, kind=ClientGate)
        assert days_left(gate) == {"tls_cert": 365, "tls_client_ca": days}


async def test_replica_warns_of_an_expiring_client_ca(tmp_path):
    company = Company(tmp_path)
    install(Path(company.client_ca_file), Issued("clients", age_days=400, left_days=5.5).pem)
    async with serving(tmp_path, **company.gated) as server:
        warnings = server.operator_warnings()
        assert [file.setting for file in warnings.certificates] == ["tls_cert", "tls_client_ca"]
        assert "expires in 5 days (tls_client_ca" in warnings.warnings()["tls_client_ca ends"]


@pytest.mark.parametrize(
    ("contents", "code", "text"),
    [
        (b"", 2, "clients.crt is empty"),
        (b"\n", 2, "clients.crt is not a valid PEM"),
        (Issued("ca", age_days=400, left_days=-1).pem, 2, "tls_client_ca: the certificate in"),
        (Issued("ca", age_days=400, left_days=5).pem, 0, "warning: the CA certificate expires in"),
        (ROOT.pem, 0, "tokens require `secret`"),
    ],
    ids=["empty", "blank", "expired", "expiring", "no secret"],
)
def test_check_examines_the_client_ca(tmp_path, capsys, contents, code, text):
    company = Company(tmp_path)
    install(Path(company.client_ca_file), contents)
    assert main(["--check", "--name=r1", f"--data-dir={tmp_path}/data", *flags_of(company.gated)]) == code
    assert text in capsys.readouterr().err


def test_replica_does_not_start_with_an_unusable_gate(tmp_path, capsys):
    company, arguments = Company(tmp_path), ["--name=r1", f"--data-dir={tmp_path}/data"]
    arguments += ["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--ops-listen="]
    install(Path(company.client_ca_file), b"")
    assert main([*arguments, *flags_of(company.gated)]) == 2
    assert "clients.crt is empty" in capsys.readouterr().err
    assert main([*arguments, f"--tls-client-ca={company.root_file}"]) == 2
    assert "tls_cert: must be set together with tls_client_ca" in capsys.readouterr().err
