"""A check's `env_file`: its values reach the check, and nobody else."""

import os

import pytest

from serfmp.events.handlers.results import TAIL
from serfmp.services.worker.check_variables import mask_values
from tests.harness.commands import LIMIT_S, run_command
from tests.harness.waiting import eventually
from tests.services.worker.test_checks import service, wait_services, write

KEY = "cg8StVXbQJ0gPvMd9o7yrg=="


@pytest.mark.parametrize(
    ("value", "text", "masked"),
    [
        ("swordfish", "login with swordfish failed", "login with (secret) failed"),
        ("abcd", "-pabcd", "-p(secret)"),
        ("1", "127.0.0.1 took 12 ms, DEBUG is 1.", "127.0.0.1 took 12 ms, DEBUG is (secret)."),
        ("postgres://app:hunter@db/app", "bad password hunter", "bad password (secret)"),
        ("first line\nsecond line", "near second line", "near (secret)"),
        ("back\\slash", repr("back\\slash"), "'(secret)'"),
        ("postgres://app:Sword9/x@db/app", 'invalid integer "Sword9"', 'invalid integer "(secret)"'),
        ("postgres://app:k3J/Zq9+x@db?connect_timeout=2", "connection: k3J, Zq9+x", "connection: (secret), (secret)"),
        ("sword fishes", "sleep: invalid time 'fishes'", "sleep: invalid time '(secret)'"),
        ("swordäfishes", repr("swordäfishes".encode()), "b'(secret)\\xc3\\xa4(secret)'"),
        ("", "text", "text"),
    ],
)
def test_a_value_is_masked_however_it_is_printed(value, text, masked):
    assert mask_values(text, [value]) == masked


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["run", "python"])
def test_a_password_reaches_the_check_and_no_other_member(launch, tmp_path, kind):
    file = tmp_path / "db.env"
    # Cutting the output before masking it would leave the end of the first password.
    script = f'printf "%s%{TAIL - 29}s" "$PGPASSWORD"; echo "rejected $PGPASSWORD!"; test "$PGPASSWORD" = right'
    (tmp_path / "db.py").write_text(
        "import os\ndef ping(event):\n    if (word := os.environ['PGPASSWORD']) != 'right':\n"
        "        raise ValueError(f'rejected {word}!')\n"
    )
    check = service("db", env_file=str(file), **{kind: script if kind == "run" else f"{tmp_path}/db.py:ping"})
    file.write_text("PGPASSWORD=swordfish\n")
    agent = launch.serfmp("a", extra=[*write(tmp_path, check), f"-encrypt={KEY}"])
    other = launch.serfmp("b", join=[agent], extra=[f"-encrypt={KEY}"])

    def await_cause(text):
        return eventually(lambda: text in (out := run_command(other, "services", "db").stdout) and out, LIMIT_S, text)

    assert "fish" not in await_cause("rejected (secret)!") + agent.log()
    file.unlink()
    await_cause(f"env_file {file}: no such file")
    file.write_text("PGPASSWORD=right\n")
    wait_services(other, db="80")


@pytest.mark.integration
@pytest.mark.linux
def test_a_file_that_blocks_fails_only_its_own_check(launch, tmp_path):
    import fcntl
    import signal

    for name in ("slow", "good"):
        (tmp_path / name).write_text("A=b\n")
    checks = [service(name, run="true", env_file=str(tmp_path / name), timeout="2s") for name in ("slow", "good")]
    previous = signal.signal(signal.SIGIO, signal.SIG_IGN)
    descriptor = os.open(tmp_path / "slow", os.O_WRONLY)
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        agent = launch.serfmp("a", extra=write(tmp_path, *checks))
        agent.wait_log(f"env_file {tmp_path}/slow", LIMIT_S)
        wait_services(agent, slow="80:down", good="80")
    finally:
        os.close(descriptor)
        signal.signal(signal.SIGIO, previous)
    wait_services(agent, slow="80", good="80")
