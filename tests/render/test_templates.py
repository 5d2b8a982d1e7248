from __future__ import annotations

from pathlib import Path

import jinja2
import pytest

from serfmp.config.template import LineEnds
from serfmp.errors import UserError
from serfmp.render.filters import Node, StatusText, TagMap, TextMap
from serfmp.render.plan import HeldBackError, RefusedError
from serfmp.render.sandbox import REASON_LIMIT, Sandbox
from serfmp.render.templates import Source


def node(name: str, status: str = "alive", **tags: str) -> Node:
    return Node(name, f"127.0.0.{len(name)}", 7946, StatusText(status), TagMap(tags, name))


NODES = [node("a", role="web", dc="x"), node("bb", role="db"), node("ccc", "failed", role="web", dc="x")]
DISTANCES = {"a": 0.0302, "bb": 0.0009, "ccc": None}


def render(directory: Path, text: str) -> str:
    return compiled(directory, text).render(NODES, "a", 7).decode(errors="surrogateescape")


def compiled(
    directory: Path, text: str, warnings: list[str] | None = None, line_ends: LineEnds | None = None
) -> Source:
    (directory / "t.j2").write_bytes(text.encode(errors="surrogateescape"))
    return Source(
        str(directory / "t.j2"), DISTANCES.get, ([] if warnings is None else warnings).append, None, line_ends
    )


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
        ("{% include 'missing' %}", "template 'missing' not found"),
        ("{{ self.address | host_port('x') }}", "t.j2:1: 'x' is not a port number"),
        ("{{ self.__class__.__mro__ }}", "unsafe"),
        ("{{ self.tags.update(a='b') }}", "are read-only"),
        ("{{ env.__setitem__('a', 'b') }}", "are read-only"),
        ("{{ self.tags.items }}", "'items' is not set"),
        ("{{ ('{}' | from_json).keys }}", "'keys' is not set"),
        ("{{ members | map(attribute='tags.dc') | list }}", "'dc' is not set"),
        ("{{ members | map(attribute='tags.dc') | json }}", "'dc' is not set"),
        ("{{ self.status == wanted }}", "'wanted' is undefined"),
        ("{{ 'a' | regex_replace('(') }}", r"t\.j2:1: '\(' is not a valid regular expression"),
        ("{{ '!' | b64decode }}", "invalid base64"),
        ("{{ 'flase' | bool }}", "'flase' is not one of"),
        ("\n{{ members | where(tag='a', tag='b') }}", r"t\.j2:2: an argument was given twice"),
        ("\n{{ members | where(status='alvie') }}", r"t\.j2:2: unknown status 'alvie'.*alive"),
        ("\n{{ members | where('', 'alvie') }}", r"t\.j2:2: unknown status"),
        ("{% include 't.j2' %}", r"t\.j2:1: infinite recursion"),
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


@pytest.mark.parametrize(
    ("template", "result"),
    [
        ("{% for key, text in self.tags.items() | sort %}{{ key }}={{ text }} {% endfor %}", "dc=x role=web "),
        ("{{ self.tags.get('dc') }} {{ self.tags.get('port', 80) }} {{ self.tags.get is defined }}", "x 80 False"),
        ("{{ self.tags.keys() | json }} {{ self.tags.values() | last }}", '["role", "dc"] x'),
        ("{{ services.get('web') }} {{ services.get('web', 1) }} {{ services.items() | length }}", "[] 1 0"),
        ("{% set c = '{\"items\": [1]}' | from_json %}{{ c.items }} {{ c.items() | length }}", "[1] 1"),
        ("{% set c = '{}' | from_json %}{% do c.update(a=1) %}{{ c['values'] | default(c.a) }}", "1"),
        ("{% set d = {'items': 2} %}{% set _ = d.__setitem__('b', 3) %}{{ d.items }} {{ d.pop('b') }}", "2 3"),
        (
            "{% set d = {} %}{% for m in members %}{% do d.setdefault(m.tags.role, []).append(1) %}{% endfor %}{{ d }}",
            "{'web': [1, 1], 'db': [1]}",
        ),
        ("{% set t = self.tags.copy() %}{% do t.update(dc='y') %}{{ t.dc }}{{ self.tags.dc }}", "yx"),
        ("{% for m in members %}{% if loop.first %}{% continue %}{% endif %}{{ m.name }}{% break %}{% endfor %}", "bb"),
        (r"{{ 'web-12' | regex_replace('^(\\w+)-(?=1)', '\\1.') }} {{ 'a.b' | regex_escape }}", r"web.12 a\.b"),
        (r"{{ 'a:80' | regex_search('\\d+') }} {{ 'a:80' | regex_search(':(.*)', '\\1') }}", "80 ['80']"),
        (
            "{{ 'a' | regex_search('b') is none }} {{ 'a1B' | regex_findall('[a-z]', ignorecase=true) }}",
            "True ['a', 'B']",
        ),
        ("[{{ self.name | regex_search('x') }}] {{ 0 }} {{ false }} {{ none | string }}", "[] 0 False None"),
        ("{{ members | selectattr('name', 'match', 'b') | length }} {{ 'ab' is search('b') }}", "1 True"),
        (r"{{ 'é:x' | b64encode }} {{ 'w6k6\neA==\n' | b64decode }} {{ '/w==' | b64decode }}", "w6k6eA== é:x \udcff"),
        ("{{ 'No' | bool | ternary(nothing, 'off') }} {{ 'a,b' | split(',') }}", "off ['a', 'b']"),
        ("{{ {'a': {'b': 1}} | combine({'a': {'c': 2}}, recursive=true) }}", "{'a': {'b': 1, 'c': 2}}"),
        ("{{ (self.tags | dict2items)[1].key }} {{ [1, 2] | zip('ab') | flatten }}", "dc [1, 'a', 2, 'b']"),
        ("{{ ('' | hash('md5'))[:6] }} {{ [1] | to_nice_json(indent=1) }}", "d41d8c [\n 1\n]"),
        ("{{ (members | tojson | from_json)[0].name }}", "a"),
        ("{{ 'some' if members | selectattr('name', 'eq', 'z') else 'none' }}", "none"),
        ("{% set all = members | map(attribute='name') %}{{ all | join }} {{ all | join }}", "abbccc abbccc"),
        ("{{ [0] + [1, 2] | select('odd') + [3] }} {{ ([1, 2] | select)[-1] }}", "[0, 1, 3] 2"),
        ("{{ (members | selectattr('tags.dc', 'eq', 'x') | first).name }}", "a"),
        ("{% set all = [2, 1] | select %}{% do all.append(0) %}{% do all.sort() %}{{ all }}", "[0, 1, 2]"),
        ("{% set counts = {} %}{{ counts['update'] | default(0) }}", "0"),
        ("{{ self.tags.copy().items | default(1) }} {{ (self.tags | combine({})).keys | default(2) }}", "1 2"),
        ("{% set t = self.tags.copy() %}{% do t.__setitem__('dc', 'y') %}{{ t.dc }}", "y"),
        ("{{ (members + members) | unique | length }} {{ (members | difference([self]))[0].name }}", "3 bb"),
        ("{{ [3, 1] | union([2, 1]) }} {{ [3, 1, 3, 2] | intersect([2, 3]) }}", "[3, 1, 2] [3, 2]"),
        ("{{ [{'a': 1}, {'b': 2}] | combine | dict2items | items2dict }}", "{'a': 1, 'b': 2}"),
        ("{{ [[1, [2]]] | flatten(levels=1) }} {{ [1] | to_json(indent=1) }}", "[1, [2]] [\n 1\n]"),
        ("{{ members | selectattr('tags', 'contains', 'dc') | length }}", "2"),
        ("{{ ('a' if false) | upper }}{{ nothing | default(neither) | d('b') }}", "b"),
    ],
)
def test_a_template_can_use_the_idioms_of_jinja_and_ansible(tmp_path: Path, template: str, result: str) -> None:
    assert render(tmp_path, template) == result


FILTER_NAMES = sorted(Sandbox(jinja2.BaseLoader(), {}, None, DISTANCES.get).filters)


def test_the_items_of_a_missing_key_are_empty_with_a_warning(tmp_path: Path) -> None:
    warnings: list[str] = []
    source = compiled(tmp_path, "{{ ('{}' | from_json).a | items | list }}\n{{ {'b': 1}.c | items | list }}", warnings)
    assert source.render(NODES, "a", 7) == b"[]\n[]"
    assert [text.rpartition("t.j2:")[2][:1] for text in warnings] == ["1", "2"]
    with pytest.raises(UserError, match="tgas"):
        render(tmp_path, "{{ self.tgas | items }}")


def test_no_filter_but_default_takes_an_undefined_value(tmp_path: Path) -> None:
    for name in set(FILTER_NAMES) - {"d", "default"}:
        with pytest.raises(UserError, match="'nothing' is undefined"):
            render(tmp_path, f"{{% do nothing | {name} %}}")


def test_a_filter_that_takes_a_list_gives_the_same_for_the_result_of_another_filter(tmp_path: Path) -> None:
    calls = [*FILTER_NAMES, "batch(2)", "slice(2)", "group_by_tag('dc')", "labeled('zone_label')", "zip([1])"]
    compared = set()
    for items in ("members[:1]", "['b']", "[2]"):
        for call in calls:
            try:
                expected = render(tmp_path, f"{{{{ {items} | {call} }}}}")
            except UserError:
                continue
            assert render(tmp_path, f"{{{{ {items} | select | {call} }}}}") == expected, call
            compared.add(call)
    assert {"length", "last", "random", "json", "yaml", "tojson", "alive", "by_rtt"} <= compared


def test_a_template_changes_nothing_for_the_next_rendering(tmp_path: Path) -> None:
    source = compiled(tmp_path, "{{ members.pop().name }}")
    assert [source.render(NODES, "a", 0) for _ in range(2)] == [b"ccc", b"ccc"]


@pytest.mark.parametrize(
    "use", ["values.get('a', 1)", "values | default({})", "values.a | default(1)", "values | items"]
)
def test_no_default_replaces_values_that_the_agent_may_lack(tmp_path: Path, use: str) -> None:
    def read_values() -> TextMap:
        raise HeldBackError("not compared yet")

    with pytest.raises(HeldBackError, match="not compared yet"):
        compiled(tmp_path, f"{{{{ {use} }}}}").render(NODES, "a", 0, read_values)


@pytest.mark.parametrize(
    "condition", ["m.status not in ['dead', 'failed']", "[m] | rejectattr('status', 'in', ['dead', 'failed'])"]
)
def test_comparing_a_status_with_another_word_warns_once_with_the_line(tmp_path: Path, condition: str) -> None:
    warnings: list[str] = []
    source = compiled(tmp_path, f"\n{{% for m in members if {condition} %}}{{{{ m.name }}}}{{% endfor %}}", warnings)
    assert source.render(NODES, "a", 0) == source.render(NODES, "a", 0) == b"\nabb"
    assert [text.partition(";")[0] for text in warnings] == [f"{tmp_path / 't.j2'}:2: unknown status 'dead'"]


@pytest.mark.parametrize(
    ("line_ends", "result", "warns"),
    [
        (None, b"a\r\nb\n", True),
        (LineEnds.KEEP, b"a\r\nb\n", False),
        (LineEnds.LF, b"a\nb\n", False),
        (LineEnds.CRLF, b"a\r\nb\r\n", False),
    ],
)
def test_line_ends_follow_the_setting_and_warn_without_it(
    tmp_path: Path, line_ends: LineEnds | None, result: bytes, warns: bool
) -> None:
    warnings: list[str] = []
    (tmp_path / "part.j2").write_bytes(b"a\r\n")
    assert compiled(tmp_path, "{% include 'part.j2' %}b\n", warnings, line_ends).render(NODES, "a", 0) == result
    assert ["line_ends" in text for text in warnings] == [True] * warns


SHARED = """\
{% set pool = services.web | passing %}{% set color = values['color'] %}
{% set seen = [] %}{% set counter = namespace(n=0) %}{% set turn = cycler(1, 2, 3) %}
{% macro count() %}{% set counter.n = counter.n + 1 %}{{ counter.n }}{% endmacro %}
{% macro size() %}{{ services.web | length }}{% endmacro %}
{{ values['color'] }}"""


@pytest.mark.parametrize(
    "template",
    [
        "{% from 'shared.j2' import pool, color %}{{ pool | length }} {{ color }}",
        "{% import 'shared.j2' as shared %}{{ shared.color }} {{ shared.size() }}",
        "{% import 'shared.j2' as shared with context %}{{ shared.color }}",
        "{% import 'shared' ~ '.j2' | lower as shared %}{{ shared.color }}",
        "{% import 'outer.j2' as outer %}{{ outer.color }}",
        "{% include 'shared.j2' without context %}",
        "{% extends 'shared.j2' %}",
        "{% from 'shared.j2' import seen %}{% do seen.append(1) %}{{ seen }}",
        "{% from 'shared.j2' import count, turn %}{{ count() }} {{ turn.next() }}",
        "{% set own = [[1]] | first %}{% do own.append(2) %}{{ own }}",
        "{% do members.pop() %}{% do services.web.pop() %}{{ members | length }} {{ services.web | length }}",
    ],
)
def test_a_render_does_not_depend_on_earlier_renders(tmp_path, template):
    (tmp_path / "shared.j2").write_text(SHARED)
    (tmp_path / "outer.j2").write_text("{% import 'shared.j2' as inner %}{% set color = inner.color %}")
    running = compiled(tmp_path, template)
    for size, color in ((1, "blue"), (2, "green"), (2, "green")):
        members = [node(name, **{"svc.web": "80"}) for name in ("a", "bb")[:size]]
        arguments = members, "a", 7, TextMap(color=color).copy
        assert running.render(*arguments) == compiled(tmp_path, template).render(*arguments)


def test_the_imports_of_one_render_share_a_file(tmp_path):
    (tmp_path / "shared.j2").write_text("{% set seen = [] %}")
    text = "{% import 'shared.j2' as a %}{% import 'shared.j2' as b %}{% do a.seen.append(1) %}{{ b.seen }}"
    assert render(tmp_path, text) == "[1]"


@pytest.mark.parametrize(
    "change",
    ["dict.update(self.tags, role='db')", "(dict | attr('clear'))(self.tags)", "dict.pop(members[0].tags, 'role')"],
)
def test_a_template_cannot_keep_state_in_tags(tmp_path, change):
    with pytest.raises(UserError, match="read-only"):
        render(tmp_path, f"{{% do {change} %}}")
    assert NODES[0].tags == {"role": "web", "dc": "x"}


@pytest.mark.parametrize("name", ["self", "members"])
def test_an_import_without_context_is_explained(tmp_path, name):
    (tmp_path / "shared.j2").write_text(f"{{% macro show() %}}{{{{ {name} }}}}{{% endmacro %}}")
    with pytest.raises(UserError, match=f"'{name}' is undefined; .*'with context'"):
        render(tmp_path, "{% from 'shared.j2' import show %}{{ show() }}")
    assert render(tmp_path, "{% from 'shared.j2' import show with context %}{{ show() }}")


@pytest.mark.parametrize(
    ("expression", "remedy"),
    [
        ("services.shop-api | passing", "services['shop-api']"),
        ("[] + services.shop-api-v2", "services['shop-api-v2']"),
        ("services.web-2 | passing", "services['web-2']"),
        ("services.web-02", "services['web-02']"),
        ("services.shop-env", "services['shop-env']"),
        ("values.app/config.json", "values['app/config.json']"),
        ("self.tags.rack-id", "tags['rack-id']"),
        ("values.web/max-age", "values['web/max-age']"),
    ],
)
def test_the_error_for_a_key_that_reads_as_arithmetic_shows_brackets(tmp_path, expression, remedy):
    with pytest.raises(UserError) as raised:
        render(tmp_path, f"{{% for each in {expression} %}}{{% endfor %}}")
    assert str(raised.value).endswith(f"write {remedy}")


@pytest.mark.parametrize(
    "before",
    [
        "{{ 'http.services.my-site' }} services.my-site.example ",
        "http.services.my-site = ",
        "{# {{ services.my-site }} #}",
        "{% raw %}{{ services.my-site }}{% endraw %}\n",
    ],
)
def test_a_hyphen_in_text_or_a_string_does_not_change_an_error(tmp_path, before):
    with pytest.raises(UserError, match="'membres' is undefined; the variables are"):
        render(tmp_path, before + "{{ membres }}")


def test_a_template_that_is_not_utf_8_keeps_its_bytes_and_gets_a_warning(tmp_path: Path) -> None:
    warnings = list[str]()
    assert compiled(tmp_path, "a\ncaf\udce9", warnings).render(NODES, "a", 7) == b"a\ncaf\xe9"
    assert ["not UTF-8" in warning and "(line 2)" in warning for warning in warnings] == [True]


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{ fail('found ' ~ members | length) }}", "found 3"),
        ("{% do fail('two\nlines\x1b') %}", r"two lines\x1b"),
        ("{% from 'part.j2' import refuse %}{{ refuse() }}", "in a macro"),
        ("{{ fail('x' * 1000) }}", "x" * (REASON_LIMIT - 1) + "…"),
    ],
)
def test_a_template_refuses_with_one_short_line(tmp_path: Path, template: str, reason: str) -> None:
    (tmp_path / "part.j2").write_text("{% macro refuse() %}{{ fail('in a macro') }}{% endmacro %}")
    with pytest.raises(RefusedError, match=r"\.j2:1: ") as caught:
        render(tmp_path, template)
    assert caught.value.reason == reason


def test_a_template_may_have_its_own_fail(tmp_path: Path) -> None:
    assert render(tmp_path, "{% set fail = 3 %}{{ fail }}") == "3"


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("{% for m in members %}{{ m.tags.dc }}{% endfor %}", r"member 'bb'.*where\(tag='dc'\)[^()]*\(''\)$"),
        ("{{ members | map(attribute='tags.dc') | join }}", "member 'bb'"),
        ("{{ members | selectattr('tags.dc', 'eq', 'x') | list }}", "member 'bb'"),
        ("{% for m in members %}{{ m.address | host_port(m.tags.role) }}{% endfor %}", "m is member 'a'"),
        ("{% for m in members %}\n{% set text = m.tags.role %}\n{{ text | from_json }}{% endfor %}", "member 'a'"),
        ("{% for m in members %}{{ m.name[1] }}{% endfor %}", "member 'a'"),
        ("{% for m in members %}{% endfor %}{{ 1 // 0 }}", "zero$"),
    ],
)
def test_an_error_names_the_member_that_caused_it(tmp_path: Path, template: str, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        render(tmp_path, template)


@pytest.mark.parametrize("expression", ["one.meta.version", "one.tags.role.split('-')[1]"])
def test_an_error_names_the_instance_that_caused_it(tmp_path: Path, expression: str) -> None:
    source = compiled(tmp_path, "{% for one in services.web %}{{ " + expression + " }}{% endfor %}")
    with pytest.raises(UserError, match="instance 'web' on member 'a'"):
        source.render([node("a", **{"role": "db", "svc.web": "80"})], "a", 7)
