from __future__ import annotations

from pathlib import Path

import pytest

from serfmp.errors import UserError
from serfmp.render.filters import Node, StatusText, TextMap
from serfmp.render.templates import Source


def node(name: str, status: str = "alive", **tags: str) -> Node:
    return Node(name, f"127.0.0.{len(name)}", 7946, StatusText(status), TextMap(tags))


NODES = [node("a", role="web", dc="x"), node("bb", role="db"), node("ccc", "failed", role="web", dc="x")]
DISTANCES = {"a": 0.0302, "bb": 0.0009, "ccc": None}


def render(directory: Path, text: str) -> str:
    return compiled(directory, text).render(NODES, "a", 7).decode(errors="surrogateescape")


def compiled(directory: Path, text: str) -> Source:
    (directory / "t.j2").write_bytes(text.encode(errors="surrogateescape"))
    return Source(str(directory / "t.j2"), DISTANCES.get, lambda _warning: None)


@pytest.mark.parametrize(
    ("template", "result"),
    [
        ("{{ members | map(attribute='name') | join(' ') }}", "a bb ccc"),
        ("{{ members | alive | length }}", "2"),
        ("{{ (members | where(tag='role=web', status='failed'))[0].name }}", "ccc"),
        ("{{ members | where(tag='dc') | length }}", "2"),
        ("{{ members | where(tag={'role': 'web', 'dc': 'y'}) | length }}", "0"),
        ("{% for dc, found in members | group_by_tag('dc') %}{{ dc }}={{ found | length }} {% endfor %}", "=1 x=2 "),
        ("{{ members | by_rtt | map(attribute='name') | join(' ') }}", "bb a ccc"),
        ("{{ self.name }} {{ self.tags.role }}", "a web"),
        ("{{ self.tags.items | default('none') }}", "none"),
        ("{{ {'self': 1}.self }}", "1"),
        ("{% if self.tags.port is port %}yes{% else %}no{% endif %}", "no"),
        ("{{ env.COLOR }}", "green"),
        ("{{ (self | json)[:36] }}", '{"address": "127.0.0.1", "name": "a"'),
        ("{{ serial }}", "7"),
        ("{{ self.address is ipv6 }} {{ '::1' is ipv6 }}", "False True"),
        ("last line\n", "last line\n"),
        ("{{ members[1].name }} {{ (members | json)[0] }}", "bb ["),
        ("{{ members | where(tag=['role=web', 'dc']) | length }}", "2"),
        ("{{ members | where(tag=['role=web', 'role=db']) | length }}", "0"),
        ("{{ self.tags['keys'] | default('none') }}", "none"),
        ("{{ members | map(attribute='tags.values', default='-') | join }}", "---"),
        ("{{ members | selectattr('status', 'eq', 'failed') | list | length }} {{ self.status | json }}", '1 "alive"'),
        ("\ufeffa\r\n{% if true %}\r\nb\nc\r\n{% endif %}\r\n{# x\n #}\nd\re\r\n", "a\r\nb\nc\r\nd\re\r\n"),
        ("a\n\n{%- if true -%}\n\n b\r\nc\n{% endif %}{% raw %}\r\nd\r\ne\n{% endraw %}", "ab\r\nc\n\r\nd\r\ne\n"),
        ("caf\udce9", "caf\udce9"),
        ("{% include 'missing' ignore missing %}{% if false %}{% include 'missing' %}{% endif %}x", "x"),
    ],
)
def test_a_template_sees_members_self_and_env(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, template: str, result: str
) -> None:
    monkeypatch.setenv("COLOR", "green")
    assert render(tmp_path, template) == result


@pytest.mark.parametrize(
    ("template", "error"),
    [
        ("\n{{ membres }}", r"t\.j2:2: 'membres' is undefined"),
        ("{{ self.tags.port }}", r"t\.j2:1: 'port' is not set"),
        ("{{ env.NOT_THERE }}", r"t\.j2:1: 'NOT_THERE' is not set"),
        ("\n\n{% for x in %}", r"t\.j2:3: "),
        ("{% include 'missing' %}", "there is no template 'missing'"),
        ("{{ self.address | host_port('x') }}", "t.j2:1: 'x' is not a port number"),
        ("{{ self.__class__.__mro__ }}", "unsafe"),
        ("{{ members.append(1) }}", "unsafe|not safely callable"),
        ("\n{{ members | where(tag='a', tag='b') }}", r"t\.j2:2: an argument is given twice"),
        ("\n{{ members | where(status='alvie') }}", r"t\.j2:2: unknown status 'alvie'.*alive"),
        ("\n{{ members | where('', 'alvie') }}", r"t\.j2:2: unknown status"),
        ("\n{{ self.status != 'Alive' }}", r"t\.j2:2: unknown status"),
        ("{{ members | selectattr('status', 'in', ['dead']) | list }}", r"t\.j2:1: unknown status"),
        ("{% include 't.j2' %}", r"t\.j2:1: .* without end"),
        ("{% include '../' ~ self.name %}", r"t\.j2:1: .*computed name"),
        ("{{ 'x' * 10 ** 20 }}", r"t\.j2:1: "),
        ("{{ members | nofilter }}", r"t\.j2:1: No filter"),
    ],
)
def test_an_error_names_file_and_line(tmp_path: Path, template: str, error: str) -> None:
    with pytest.raises(UserError, match=error):
        render(tmp_path, template)


def test_files_are_read_once_and_may_be_in_a_parent_directory(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "common.j2").write_text("{{ self.name }}")
    (tmp_path / "sub/a.j2").write_text("computed")
    source = compiled(tmp_path / "sub", "{% include '../common.j2' %} {% include self.name ~ '.j2' %}")
    (tmp_path / "common.j2").write_text("edited")
    (tmp_path / "sub/t.j2").write_text("edited")
    assert source.render(NODES, "a", 0) == b"a computed"
    (tmp_path / "sub/a.j2").write_text("edited")
    assert source.render(NODES, "a", 0) == b"a computed"


def test_a_mistake_in_an_included_file_is_found_before_the_first_rendering(tmp_path: Path) -> None:
    (tmp_path / "part.j2").write_text("\n\n{% for %}")
    assert "part.j2:3: " in str(compiled(tmp_path, "{% if false %}{% include 'part.j2' %}{% endif %}").error)
