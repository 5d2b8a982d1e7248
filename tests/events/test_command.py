"""Which command lines need a shell. Others are split into the same words as by a shell."""

from __future__ import annotations

import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from serfmp.system.posix.commands import OF_SHELLS, find_program, plain_words
from tests.harness.tiers import examples


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("true", ("true",)),
        (" /usr/local/bin/handler.sh --on  web\t-x=1 ", ("/usr/local/bin/handler.sh", "--on", "web", "-x=1")),
        ("./a @b %c +d e:f g,h _", ("./a", "@b", "%c", "+d", "e:f", "g,h", "_")),
        ("-a", ("-a",)),
    ],
)
def test_plain_words_need_no_shell(line: str, words: tuple[str, ...]) -> None:
    assert plain_words(line) == words


@pytest.mark.parametrize(
    "line",
    [
        *("", " ", "a\nb", "a;b", "a|b", "a&", "a>b", "a<b", "a 'b'", 'a "b"', "a $b", "a `b`", "a *", "a b?", "a [b]"),
        *(
            "a ~",
            "a {b,c}",
            "(a)",
            "a #b",
            "!",
            "! a",
            "a\\ b",
            "A=1 b",
            "A=1",
            "a=b",
            "a\rb",
            "a\x0bb",
            "ä",
            "a\0",
            "a ^b",
        ),
    ],
)
def test_lines_with_shell_syntax_need_a_shell(line: str) -> None:
    assert plain_words(line) is None


@pytest.mark.parametrize("word", sorted(OF_SHELLS))
def test_builtins_need_a_shell(word: str) -> None:
    assert plain_words(f"{word} x") is None


@pytest.mark.integration
@given(st.text("ab%@:=-+,./ \t_01 $'*~#!", min_size=1, max_size=20))
@settings(max_examples=examples(200), deadline=None)
def test_a_shell_splits_a_line_into_the_same_words(line: str) -> None:
    words = plain_words(line)
    if words is not None:
        # As arguments, because the shell would search for the first word as a program.
        shown = subprocess.run(
            ["/bin/sh", "-c", f"printf '%s\\n' {line}"], capture_output=True, check=True, text=True, timeout=20
        ).stdout
        assert tuple(shown.splitlines()) == words


@pytest.mark.integration
def test_builtins_of_dash_are_not_searched() -> None:
    asked = subprocess.run(
        [
            "/bin/sh",
            "-c",
            "for word in $*; do type $word; done",
            "sh",
            "echo",
            "test",
            "kill",
            "cd",
            "printf",
            "exit",
            "if",
        ],
        capture_output=True,
        check=True,
        text=True,
        timeout=20,
    ).stdout
    assert all("builtin" in line or "keyword" in line for line in asked.splitlines())
    assert {line.split()[0] for line in asked.splitlines()} <= OF_SHELLS


def test_a_program_is_searched_in_the_path_of_the_script() -> None:
    assert find_program("true", b"/nowhere:/bin") == "/bin/true"
    assert find_program("true") == "/bin/true"
    assert find_program("/bin/true", b"/nowhere") == "/bin/true"
    assert find_program("bin/true", directory="/") == "bin/true"
    with pytest.raises(FileNotFoundError, match="true"):
        find_program("true", b"/nowhere")
    with pytest.raises(FileNotFoundError, match="bin"):
        find_program("/bin")
    with pytest.raises(PermissionError, match="passwd"):
        find_program("/etc/passwd")
