"""After `truststore.inject_into_ssl()`, only the configured CAs count, and not the system's."""

import pytest

from tests.support.company_ca import CLIENT_AUTH, SERVER_AUTH, Company, Issued, install
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow

INJECT = "import truststore; truststore.inject_into_ssl()\n"
PATCH = "from gevent import monkey; monkey.patch_all()\n"
HANDSHAKES = """
    import os, ssl
    from raftcoord.client.token_source import TlsSource
    from raftcoord.runtime import MonotonicClock
    from raftcoord.runtime.tls import ClientGate, TlsFiles, _handshake_in_memory

    own, public = os.environ["OWN"], os.environ["PUBLIC"]
    for server, client in [(own, own), (public, own), (own, public)]:
        files = TlsFiles(f"{server}/server.pem", f"{server}/server.pem", f"{own}/clients.crt")
        gate = ClientGate(files, MonotonicClock())
        context = TlsSource(client_cert=f"{client}/app.pem", server_ca=f"{own}/root.crt").context()
        assert context.minimum_version == ssl.TLSVersion.TLSv1_3
        try:
            _handshake_in_memory(gate.server_context(), context)
            print("accepted")
        except ssl.SSLCertVerificationError:
            print("refused")
    print("gevent" in context.sslsocket_class.__module__)
    """


@pytest.mark.parametrize(
    ("prelude", "keeps_gevent"),
    [(INJECT, False), (INJECT + PATCH, True), (PATCH + INJECT, True)],
    ids=["alone", "before gevent", "after gevent"],
)
def test_server_ca_and_tls_client_ca_refuse_a_system_ca(tmp_path, prelude, keeps_gevent):
    own, public = tmp_path / "own", tmp_path / "public"
    own.mkdir()
    public.mkdir()
    Company(own)
    system_ca = Issued("system")
    system_cas = install(public / "root.crt", system_ca.pem)
    for name in ("server", "app"):
        Issued(name, system_ca, SERVER_AUTH, CLIENT_AUTH).write(public / f"{name}.pem")
    quiet = "import warnings; warnings.filterwarnings('ignore', 'Monkey-patching ssl')"
    output = run_script(
        quiet, prelude, HANDSHAKES, OWN=str(own), PUBLIC=str(public), SSL_CERT_FILE=system_cas
    )
    assert output.split() == ["accepted", "refused", "refused", str(keeps_gevent)]
