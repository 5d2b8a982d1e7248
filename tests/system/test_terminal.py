"""The contract of `serfmp.system.terminal` and `reload_signal`, and what commands make of it, on each back end."""

import base64
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from serfmp.cli.commands.init.keys import read_key_file
from serfmp.system import reload_signal, terminal
from serfmp.system.keyboard import Keyboard


def python(code, **options):
    return subprocess.Popen([sys.executable, "-c", code], **options)


def test_files_and_the_null_device_are_no_terminals(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    for path in (tmp_path / "file", os.devnull):
        with open(path, "w") as stream:  # noqa: PTH123
            assert (terminal.is_terminal(stream), terminal.enable_escapes(stream)) == (False, False)


def test_a_closed_pipe_is_told_from_other_errors():
    reader, writer = os.pipe()
    os.close(reader)
    with pytest.raises(OSError) as closed:  # noqa: PT011  the class differs between systems
        os.write(writer, b"text")
    os.close(writer)
    with pytest.raises(OSError) as other:  # noqa: PT011
        os.write(writer, b"text")
    assert (terminal.is_closed_pipe(closed.value), terminal.is_closed_pipe(other.value)) == (True, False)


@pytest.mark.integration
def test_a_command_writes_the_same_bytes_on_each_system():
    code = "from serfmp.cli import output as o; o.open_streams(); o.say('\\xe9\\u2192\\r\\n\\udcff'); o.flush()"
    with python(code, stdout=subprocess.PIPE, env={**os.environ, "PYTHONIOENCODING": "cp1252"}) as program:
        assert program.communicate(timeout=60)[0] == "é→\r\n".encode() + b"\xff\n"


@pytest.mark.integration
def test_a_reader_that_closes_the_pipe_is_no_error():
    code = "import sys; sys.argv[1:] = sys.stdin.read().split(); from serfmp.__main__ import program; program()"
    with python(code, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as program:
        program.stdout.close()
        program.stdin.write(b"help")
        program.stdin.close()
        assert (program.stderr.read(), program.wait(60)) == (b"", 0)


@pytest.mark.integration
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize(("stream", "function"), [("stdout", "say"), ("stderr", "complain")])
def test_output_to_a_non_blocking_pipe_is_complete(stream, function, unbuffered):
    code = f"from serfmp.cli import output as o; o.open_streams(); o.{function}('0123456789' * 20_000); o.flush()"
    reader, writer = os.pipe()
    if sys.platform != "win32":  # under Wine, a large write to a non-blocking pipe fails with EINVAL
        os.set_blocking(writer, False)
    with python(code, env={**os.environ, "PYTHONUNBUFFERED": unbuffered}, **{stream: writer}) as program:
        os.close(writer)
        data = b"".join(iter(lambda: os.read(reader, 16), b""))  # small reads keep the pipe full
        os.close(reader)
        assert (len(data), program.wait(60)) == (200_001, 0)
        assert data == b"0123456789" * 20_000 + b"\n"


@pytest.mark.integration
@pytest.mark.skipif(sys.platform == "win32", reason="needs a limit for the size of files")
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_command_fails_if_only_a_part_of_its_output_fits(tmp_path, unbuffered):
    code = "import resource, sys; from serfmp.cli.main import main; sys.dont_write_bytecode = True; "
    code += "resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100)); sys.exit(main(['-h']))"
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with (
        (tmp_path / "out").open("wb") as file,
        python(code, stdout=file, stderr=subprocess.PIPE, env=environment) as program,
    ):
        assert (b"Error writing the output" in program.stderr.read(), program.wait(60)) == (True, 1)
    assert (tmp_path / "out").stat().st_size == 100


KEYS = [b"a" * 16, b"b" * 16]
KEY_LINES = [base64.b64encode(key) + b"\n" for key in KEYS]


@pytest.mark.skipif(not hasattr(os, "set_blocking"), reason="Windows needs Python 3.12")
def test_input_from_a_non_blocking_pipe_is_complete(monkeypatch):
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    os.write(writer, KEY_LINES[0])
    with open(reader) as stream, ThreadPoolExecutor() as pool:  # noqa: PTH123
        monkeypatch.setattr(sys, "stdin", stream)
        keys = pool.submit(read_key_file, "-", print)
        wait([keys], timeout=0.3)  # time for a faulty reader to take the empty pipe for the end
        os.write(writer, KEY_LINES[1])
        os.close(writer)
        assert list(keys.result(60)) == KEYS


@pytest.mark.skipif(not hasattr(os, "openpty"), reason="needs a pseudo-terminal")
def test_one_ctrl_d_ends_the_input_from_a_terminal(monkeypatch):
    ours, theirs = os.openpty()
    with open(theirs) as stream, ThreadPoolExecutor() as pool, open(ours, "wb", buffering=0) as typed:  # noqa: PTH123
        monkeypatch.setattr(sys, "stdin", stream)
        typed.write(b"".join(KEY_LINES) + b"\x04")
        assert list(pool.submit(read_key_file, "-", print).result(60)) == KEYS


@pytest.mark.skipif(not hasattr(os, "openpty"), reason="needs a pseudo-terminal")
def test_keys_are_read_without_waiting_and_the_terminal_is_restored(monkeypatch):
    import select
    import termios

    ours, theirs = os.openpty()
    with open(ours, "wb", buffering=0) as keys, open(theirs) as stream:  # noqa: PTH123
        monkeypatch.setattr(sys, "stdin", stream)
        before = termios.tcgetattr(stream)
        with Keyboard() as keyboard:
            assert keyboard.read() == ""
            keys.write("é\x1b[A".encode())
            assert select.select([stream], [], [], 60)[0]
            assert keyboard.read() == "é\x1b[A"
        assert termios.tcgetattr(stream)[3] & termios.ECHO == before[3] & termios.ECHO == termios.ECHO


@pytest.mark.integration
@pytest.mark.skipif(not reload_signal.EXISTS, reason="needs SIGHUP")
def test_the_signal_goes_only_to_a_process_of_the_user_and_waits_while_it_is_held():
    code = "from serfmp.system import reload_signal as r; r.hold(); print(flush=True); input(); print(1, flush=True)"
    default = "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL)"  # nohup would have it ignored
    with python(f"{default}; {code}; r.release()", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        assert not reload_signal.send(program.pid, os.geteuid() + 1)
        assert reload_signal.send(program.pid, os.geteuid())
        assert (program.communicate(b"\n", timeout=60)[0], program.returncode) == (b"1\n", -1)
    with pytest.raises(ProcessLookupError):
        reload_signal.send(program.pid, os.geteuid())
