"""TLS with real agents, both clients and the commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from serfmp.cli.main import main
from serfmp.client import AsyncClient, Client, ClientError, ConnectError, ConnectionLostError, Tls, UserEvent
from tests.harness import Agent, Launcher, eventually
from tests.harness.certificates import Authority

pytestmark = pytest.mark.integration

DEADLINE_S = 60.0


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "tls")


def start(launch: Launcher, authority: Authority, *, clients: bool = False, **options: Any) -> Agent:
    """Start an agent with certificates, which may require client certificates."""
    cert, key = authority.issue("agent", "127.0.0.1", "localhost")
    extra = [f"-rpc-tls-cert={cert}", f"-rpc-tls-key={key}", *([f"-rpc-tls-ca={authority.ca}"] if clients else [])]
    return launch.serfmp("a", **{**options, "extra": [*extra, *options.get("extra", ())]})


@pytest.fixture
def agent(launch: Launcher, authority: Authority) -> Agent:
    return start(launch, authority, handlers=["query:load=cat"])


@pytest.fixture
def strict(launch: Launcher, authority: Authority) -> Agent:
    return start(launch, authority, clients=True)


def test_the_blocking_client_uses_tls(agent: Agent, authority: Authority) -> None:
    with Client(str(agent.options.rpc), tls=Tls(ca=authority.ca, server_name="localhost")) as client:
        assert [member.name for member in client.members()] == ["a"]
        stream = client.stream("user")
        assert stream.next_event(0) is None
        assert stream.next_event(0.05) is None
        client.event("deploy", bytes(400), coalesce=False)
        event = stream.next_event(DEADLINE_S)
        assert isinstance(event, UserEvent)
        assert (event.name, event.payload) == ("deploy", bytes(400))
        answers = [(answer.kind, answer.payload) for answer in client.query("load", b"15m", timeout_s=20)]
        assert answers == [("response", b"15m\n")]
        monitor = client.monitor("debug")
        lines = iter(lambda: monitor.next_line(DEADLINE_S), None)
        assert any("Accepted client" in line and "(TLSv1.3)" in line for line in lines if line)
        client.leave()
    assert agent.wait_exit(60) == 0


@pytest.mark.smoke
def test_tasks_share_a_connection(agent: Agent, authority: Authority) -> None:
    async def talk() -> None:
        own = ssl.create_default_context(cafile=authority.ca)
        own.check_hostname = False
        for tls in (Tls(ca=authority.ca, server_name="localhost"), own):
            async with asyncio.timeout(60), AsyncClient(f"tls://{agent.options.rpc}", tls=tls) as client:
                events = await client.stream("user")
                sending = [client.event("deploy", str(number).encode(), coalesce=False) for number in range(20)]
                sent = asyncio.gather(*sending)
                members, stats = await asyncio.gather(client.members(), client.stats())
                await sent
                assert (members[0].name, stats["agent"]["name"]) == ("a", "a")
                seen = [await events.next_record(DEADLINE_S) for _ in range(20)]
                payloads = {event.payload for event in seen if isinstance(event, UserEvent)}
                assert payloads == {str(number).encode() for number in range(20)}

    asyncio.run(talk())


def test_fifty_clients_at_once(agent: Agent, authority: Authority) -> None:
    async def talk() -> None:
        tls = ssl.create_default_context(cafile=authority.ca)
        tls.check_hostname = False
        clients = [AsyncClient(str(agent.options.rpc), tls=tls) for _ in range(50)]
        async with asyncio.timeout(60), contextlib.AsyncExitStack() as stack:
            await asyncio.gather(*(stack.enter_async_context(client) for client in clients))
            found = await asyncio.gather(*(client.members() for client in clients))
            assert [len(members) for members in found] == [1] * 50

    asyncio.run(talk())


def both_fail(address: str, tls: Tls | None, text: str) -> None:
    """Check that both clients raise an error with this text."""
    with pytest.raises(ClientError) as caught:
        Client(address, tls=tls, connect_wait_s=0)
    assert text in str(caught.value)

    async def talk() -> None:
        async with asyncio.timeout(60), AsyncClient(address, tls=tls, connect_wait_s=0):
            pytest.fail("it should not connect")

    with pytest.raises(ClientError) as caught:
        asyncio.run(talk())
    assert text in str(caught.value)


def test_errors_explain_problems_with_the_agents_certificate(
    launch: Launcher, agent: Agent, authority: Authority, tmp_path: Path
) -> None:
    rpc = str(agent.options.rpc)
    both_fail(rpc, Tls(), "the agent's certificate is not signed by a trusted CA")
    both_fail(f"tls://{rpc}", None, "specify the CA with -rpc-tls-ca")
    other = Authority(tmp_path / "other")
    both_fail(rpc, Tls(ca=other.ca, server_name="localhost"), "not signed by a trusted CA")
    named = Tls(ca=authority.ca, server_name="db.example")
    both_fail(rpc, named, "the agent's certificate is not valid for 'db.example'")
    both_fail(rpc, Tls(ca=authority.ca, server_name="x" * 300), "invalid host name: ")
    both_fail(rpc, Tls(ca=authority.ca, server_name=".x"), "'.x' is not a host name: it begins with a dot")
    both_fail("tls://127.0.0.1", Tls(ca=authority.ca), "missing port in address")
    both_fail(rpc, None, "this agent requires TLS for RPC: use -rpc-tls")
    plain = launch.serfmp("b")
    both_fail(str(plain.options.rpc), named, "the agent does not seem to use TLS: omit -rpc-tls")
    plain.wait_log("the client uses TLS, but the agent has no rpc_tls_cert", DEADLINE_S)
    agent.wait_log("it does not use TLS", DEADLINE_S)


def test_errors_explain_problems_with_the_clients_certificate(
    strict: Agent, authority: Authority, tmp_path: Path
) -> None:
    rpc = str(strict.options.rpc)

    def tls(cert: str = "", key: str = "") -> Tls:
        return Tls(ca=authority.ca, server_name="localhost", cert=cert, key=key)

    good = authority.issue("ops")
    with Client(rpc, tls=tls(*good)) as client:
        assert len(client.members()) == 1
    strict.wait_log("(TLSv1.3, commonName='ops')", DEADLINE_S)
    both_fail(rpc, tls(), "the agent requires a client certificate: set -rpc-tls-cert")
    stranger = Authority(tmp_path / "other").issue("stranger")
    both_fail(rpc, tls(*stranger), "the agent does not trust the CA that signed the certificate")
    old = authority.issue("old", ends=timedelta(hours=-1))
    both_fail(rpc, tls(*old), "the certificate in -rpc-tls-cert has expired")
    server = authority.issue("server", usage=ExtendedKeyUsageOID.SERVER_AUTH)
    both_fail(rpc, tls(*server), "the certificate in -rpc-tls-cert is not valid for client authentication")
    both_fail(rpc, tls(good[0], stranger[1]), "the private key does not match it")
    both_fail(rpc, tls(good[0]), "it is not a complete PEM file")
    both_fail(rpc, tls(key=good[1]), "requires -rpc-tls-cert")
    both_fail(rpc, tls("/nowhere"), "'/nowhere': no such file or directory")
    both_fail(rpc, Tls(ca="/nowhere"), "'/nowhere': no such file or directory")
    both_fail(rpc, tls(*authority.issue("hidden", passphrase=b"x")), "has a passphrase")


@pytest.mark.interop
def test_the_original_command_line_gets_an_error_that_explains_tls(
    launch: Launcher, agent: Agent, authority: Authority
) -> None:
    command = ["serf", "members", f"-rpc-addr={agent.options.rpc}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 1
    assert "Error connecting to Serf agent: this agent requires TLS for RPC: use -rpc-tls" in done.stdout + done.stderr
    real = launch.serf("b")
    both_fail(str(real.options.rpc), Tls(ca=authority.ca), "the agent does not seem to use TLS")


def test_certificates_pass_strict_verification(agent: Agent, authority: Authority) -> None:
    strictly = ssl.create_default_context(cafile=authority.ca)
    strictly.verify_flags |= ssl.VERIFY_X509_STRICT  # the default of later Pythons
    strictly.check_hostname = False
    with Client(str(agent.options.rpc), tls=strictly) as client:
        assert len(client.members()) == 1


def test_clients_with_tls_1_2_get_the_same_errors(strict: Agent, authority: Authority) -> None:
    old = ssl.create_default_context(cafile=authority.ca)
    old.check_hostname = False
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(
        ConnectError, match="the TLS handshake was rejected, possibly because the agent requires a client cert"
    ):
        Client(str(strict.options.rpc), tls=old)
    old.load_cert_chain(*authority.issue("ops"))
    with Client(str(strict.options.rpc), tls=old) as client:
        assert len(client.members()) == 1


@contextlib.contextmanager
def server(talk: Callable[[socket.socket], None]) -> Iterator[str]:
    """Accept any number of connections, one after another. Yield the address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    sock, _ = listener.accept()
                except OSError:
                    return
                with sock, contextlib.suppress(OSError):
                    talk(sock)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        host, port = listener.getsockname()
        try:
            yield f"{host}:{port}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(10)


def greet(context: ssl.SSLContext, sock: socket.socket) -> None:
    """Shake hands, and end."""
    context.wrap_socket(sock, server_side=True).close()


@pytest.mark.smoke
def test_errors_explain_unexpected_servers(authority: Authority) -> None:
    tls = Tls(ca=authority.ca)
    with server(lambda sock: sock.sendall(b"SSH-2.0-OpenSSH_9.6\r\n" * 10)) as address:
        both_fail(address, tls, "the agent does not seem to use TLS")
    with server(lambda sock: None) as address:
        both_fail(address, tls, "the agent does not seem to use TLS")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("agent", "127.0.0.1"))
    with server(partial(greet, context)) as address:
        both_fail(address, tls, "the agent closed the connection after the handshake; see the agent's log")
    for day, text in ((-9, "certificate has expired: renew it"), (9, "is not valid yet: check this host's clock")):
        dated = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        begins, ends = timedelta(days=day - 1), timedelta(days=day)
        dated.load_cert_chain(*authority.issue("agent", "127.0.0.1", begins=begins, ends=ends))
        with server(partial(greet, dated)) as address:
            both_fail(address, tls, text)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.smoke
def test_a_client_tries_again_if_the_connection_just_ends_and_not_if_it_is_told_why(authority, kind):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("agent", "127.0.0.1"))
    stranger = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    stranger.load_cert_chain(*authority.issue("other", "127.0.0.2"))
    ends = [
        lambda sock: sock.recv(1),  # unread data makes the end a reset
        lambda sock: sock.recv(65536),
        partial(greet, context),
        partial(greet, stranger),
        partial(greet, context),
    ]

    def talk(sock):
        ends.pop(0)(sock)

    def connect(address):
        client = kind(address, tls=Tls(ca=authority.ca), connect_wait_s=DEADLINE_S)
        if kind is AsyncClient:
            asyncio.run(client.__aenter__())

    with server(talk) as address, pytest.raises(ConnectError, match="not valid for"):
        connect(address)
    assert len(ends) == 1


def test_a_lost_connection_ends_a_stream(agent: Agent, authority: Authority) -> None:
    with Client(str(agent.options.rpc), tls=Tls(ca=authority.ca, server_name="localhost")) as client:
        stream = client.stream("user")
        client.event("last", coalesce=False)
        assert isinstance(stream.next_event(DEADLINE_S), UserEvent)
        agent.kill()
        with pytest.raises(ConnectionLostError):
            next(stream)


@pytest.mark.smoke
def test_all_commands_use_tls(
    agent: Agent, authority: Authority, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    rpc = f"-rpc-addr=tls://{agent.options.rpc}"
    flags = [rpc, f"-rpc-tls-ca={authority.ca}", "-rpc-tls-server-name=localhost"]

    def output(command: str, *words: str, flags: list[str] = flags) -> str:
        assert main([command, *flags, *words]) == 0
        return capsys.readouterr().out

    assert output("members").split()[0] == "a"
    assert "name = a" in output("info")
    assert "Event 'deploy' dispatched!" in output("event", "deploy", "v1")
    assert "15m" in output("query", "-timeout=20s", "load", "15m")
    assert "Reloaded: nothing has changed" in output("reload")
    assert "rpc_tls_cert" in output("config", "show")
    assert "query:load" in output("handlers")
    assert "ipc://" in output("bus")
    assert output("tags", "-set=role=web")
    assert output("why", "a")
    monkeypatch.setenv("SERF_RPC_ADDR", str(agent.options.rpc))
    monkeypatch.setenv("SERF_RPC_TLS", "1")
    monkeypatch.setenv("SERF_RPC_TLS_CA", authority.ca)
    monkeypatch.setenv("SERF_RPC_TLS_SERVER_NAME", "localhost")
    assert output("members", flags=[]).split()[0] == "a"
    assert main(["members", "-rpc-tls=false"]) == 1
    assert "this agent requires TLS for RPC" in capsys.readouterr().out
    assert main(["members", rpc, "-rpc-tls=false"]) == 1
    assert "Invalid -rpc-tls: the address" in capsys.readouterr().out
    assert main(["members", "-rpc-tls=perhaps"]) == 1
    assert 'invalid boolean value "perhaps" for -rpc-tls' in capsys.readouterr().err
    assert output("leave", flags=[])
    assert agent.wait_exit(60) == 0


def test_a_command_without_tls_does_not_import_it(launch: Launcher) -> None:
    plain = launch.serfmp("a")
    program = (
        "import sys; from serfmp.cli.main import main; code = main(sys.argv[1:]); "
        "sys.exit(code or sorted(name for name in ('ssl', '_ssl', 'serfmp.client.tls') if name in sys.modules))"
    )
    command = [sys.executable, "-c", program, "members", f"-rpc-addr={plain.options.rpc}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout.split()[0], done.stderr.strip()) == ("a", "[]")


def test_unix_sockets_do_not_use_tls(launch: Launcher, authority: Authority, tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="s") as directory:
        address = f"unix://{directory}/rpc"
        agent = start(launch, authority, extra=[f"-rpc-addr={address}"])
        assert "rpc_tls_cert has no effect" in agent.log()
        with Client(address, tls=Tls(ca=authority.ca)) as client:
            assert len(client.members()) == 1
        with Client(address) as client:
            assert len(client.members()) == 1


def test_doctor_uses_tls_and_checks_the_certificate(
    agent: Agent, authority: Authority, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["doctor", f"-rpc-addr={agent.options.rpc}", f"-rpc-tls-ca={authority.ca}", "-rpc-tls-server-name=localhost"])
    out = capsys.readouterr().out
    assert "'a' with 1 member\n" in out
    assert "rpc-tls" in out
    main(["doctor", f"-rpc-addr={agent.options.rpc}"])
    assert "this agent requires TLS for RPC: use -rpc-tls" in capsys.readouterr().out


def test_hangup_reads_the_certificate_again_and_drops_nobody(
    launch: Launcher, authority: Authority, tmp_path: Path
) -> None:
    file = tmp_path / "c.json"
    cert, key = authority.issue("agent", "127.0.0.1", "localhost")
    file.write_text(json.dumps({"rpc_tls_cert": cert, "rpc_tls_key": key}))
    agent = launch.serfmp("a", extra=[f"-config-file={file}"])
    tls = Tls(ca=authority.ca, server_name="localhost")

    def serial() -> str:
        context = ssl.create_default_context(cafile=authority.ca)
        with (
            socket.create_connection((agent.options.rpc.host, agent.options.rpc.port)) as sock,
            context.wrap_socket(sock, server_hostname="localhost") as client,
        ):
            certificate: Any = client.getpeercert()
            return str(certificate["serialNumber"]).lower()

    with Client(str(agent.options.rpc), tls=tls) as client:
        stream = client.stream("user")
        before = serial()
        # Half of a change: the new certificate is there, its key is not.
        old_key = Path(key).read_bytes()
        authority.issue("agent", "127.0.0.1", "localhost")
        new_key = Path(key).read_bytes()
        Path(key).write_bytes(old_key)
        agent.signal(signal.SIGHUP)
        agent.wait_log("does not match the certificate", DEADLINE_S)
        agent.wait_log("Failed to reload configs", DEADLINE_S)
        assert f"(rpc_tls_key in {file})" in agent.log()
        assert serial() == before
        Path(key).write_bytes(new_key)
        agent.signal(signal.SIGHUP)
        agent.wait_log("Reloaded: RPC certificate: 'CN=agent' (serial ", DEADLINE_S)
        after = serial()
        assert after != before
        assert f"(serial {after.lstrip('0')}" in agent.log()
        assert new_key.decode().splitlines()[1] not in agent.log()
        client.event("still", coalesce=False)
        assert isinstance(stream.next_event(DEADLINE_S), UserEvent)
        # A process that is started again has what holds, though the files are gone.
        Path(key).unlink()
        old = agent.pids_by_role()["rpc"]
        os.kill(old[0], signal.SIGKILL)
        eventually(lambda: agent.pids_by_role().get("rpc", old) != old, DEADLINE_S, "a new rpc")
        eventually(lambda: serial() == after, DEADLINE_S, "it serves", ignoring=(OSError,))


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the program openssl")
def test_the_openssl_program_connects_and_renews_its_keys(agent: Agent, authority: Authority) -> None:
    names = ["-servername", "localhost", "-verify_hostname", "localhost"]
    with subprocess.Popen(
        ["openssl", "s_client", "-connect", str(agent.options.rpc), "-CAfile", authority.ca, *names],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as program:
        assert program.stdin is not None
        assert program.stdout is not None
        seen = b""
        for said, answer in (
            (b"", b"Verify return code: 0 (ok)"),
            (b"K\n", b"KEYUPDATE"),
            (b"\x82\xa7Command\xa9handshake\xa3Seq\x05\x81\xa7Version\x01\n", b"\xa3Seq\x05"),
        ):
            os.write(program.stdin.fileno(), said)
            while answer not in seen:
                data = os.read(program.stdout.fileno(), 4096)
                assert data, seen
                seen += data
        program.stdin.close()
        program.wait(DEADLINE_S)
