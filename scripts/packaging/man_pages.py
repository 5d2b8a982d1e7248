"""Writes a man page for each command, for the Debian package: man_pages.py DIRECTORY SECONDS_SINCE_1970."""

import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from serfmp import __version__
from serfmp.cli.catalog import COMMANDS, load_command
from serfmp.cli.command import Command
from serfmp.cli.commands.help import rpc

INTRODUCTION: Final = (
    "serfmp runs an agent on each host of a cluster. The other commands talk to the local agent.",
    "-x v, -x=v, --x v and --x=v are equivalent; a boolean flag takes a value only after =.",
)

FILES: Final = {
    "/etc/serfmp": "Service configuration: all .json and .toml files.",
    "/etc/serfmp/tasks": "Programs that handlers may run as root.",
    "/var/lib/serfmp": "Persistent service state.",
    "/usr/share/doc/serfmp": "The manual and examples. Start with README.md.",
}


def escaped(text: str) -> str:
    r"""Return roff that shows this plain text, in a form that can be pasted into a shell.

    `\&` keeps a dot at the start of the line from being a request.
    """
    signs = {"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", "~": r"\(ti", "^": r"\(ha"}
    return r"\&" + "".join(signs.get(sign, sign) if sign.isascii() else rf"\[u{ord(sign):04X}]" for sign in text)


def paragraphs(texts: Iterable[str]) -> str:
    """Return roff for paragraphs."""
    return "\n.PP\n".join(escaped(text) for text in texts)


def definitions(rows: Iterable[tuple[str, str]]) -> str:
    """Return roff for terms with their descriptions."""
    return "\n".join(f".TP\n\\fB{escaped(term)}\\fR\n{escaped(text)}" for term, text in rows)


def page(name: str, summary: str, date: str, sections: dict[str, str]) -> str:
    """Return a page with those of the sections that have a text."""
    lines = [f'.TH {name.upper()} 1 {date} "serfmp {__version__}" "serfmp manual"', ".nh", ".ad l"]
    lines += [".SH NAME", rf"{name} \- {escaped(summary)}"]
    lines += [f".SH {title}\n{text}" for title, text in sections.items() if text]
    return "\n".join(lines) + "\n"


def command_sections(command: Command) -> dict[str, str]:
    """Return the sections of the page of a command."""
    flags = list(command.flag_texts())
    has_hidden_flags = len(flags) < len(command.flags)
    return {
        "SYNOPSIS": escaped(f"serfmp {command.usage}"),
        "DESCRIPTION": paragraphs(command.paragraphs()),
        "OPTIONS": definitions(flags),
        "EXAMPLES": paragraphs(command.examples),
        "SEE ALSO": ".BR serfmp (1)" + ("\ndescribes the connection flags." if has_hidden_flags else ""),
    }


def main_sections() -> dict[str, str]:
    """Return the sections of the page that lists the commands."""
    return {
        "SYNOPSIS": escaped("serfmp COMMAND [options]"),
        "DESCRIPTION": paragraphs(INTRODUCTION),
        "COMMANDS": definitions((f"serfmp-{name}(1)", summary) for name, summary in COMMANDS.items()),
        "CONNECTION TO THE AGENT": f"{paragraphs(rpc.paragraphs())}\n{definitions(rpc.flag_texts())}",
        "FILES": definitions(FILES.items()),
    }


def write_pages(directory: Path, date: str) -> None:
    """Write serfmp.1, and serfmp-NAME.1 for each command."""
    directory.mkdir(parents=True, exist_ok=True)
    summary = "cluster membership, service discovery and rolling deploys without servers"
    (directory / "serfmp.1").write_text(page("serfmp", summary, date, main_sections()))
    for name, summary in COMMANDS.items():
        text = page(f"serfmp-{name}", summary, date, command_sections(load_command(name)))
        (directory / f"serfmp-{name}.1").write_text(text)


if __name__ == "__main__":
    write_pages(Path(sys.argv[1]), time.strftime("%Y-%m-%d", time.gmtime(int(sys.argv[2]))))
