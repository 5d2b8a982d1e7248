"""Whatever the product writes at its limits, it reads back. Each stored file and export has a test here."""

import random
import re

import pytest

from serfmp.agent import handover_file
from serfmp.agent.handover import RUNS_SIZE_LIMIT
from serfmp.agent.handover_file import HandoverFile, SavedEvent, SavedMember, SavedRun
from serfmp.agent.kept_tags import restore_tags
from serfmp.cli.commands.value.files import FILE_LIMIT
from serfmp.client import Client, calls
from serfmp.config.build import build_config
from serfmp.config.handlers import HANDLERS_LIMIT
from serfmp.config.keyring import read_keyring_file, update_keyring_file
from serfmp.config.tags_file import read_tags_file, tags_file_content
from serfmp.config.template import Template
from serfmp.detector import snapshot
from serfmp.detector.effects import StoreState
from serfmp.errors import UserError
from serfmp.events.handlers import backlog_marks
from serfmp.events.handlers.drops import limit_names
from serfmp.events.handlers.succession import Traits
from serfmp.model.core_config import USER_EVENT_SIZE_CAP, CoreConfig
from serfmp.model.definitions import RECORD_TAG
from serfmp.model.owned_tags import LocalService
from serfmp.model.registration_requests import RegisterRequest
from serfmp.model.requests import DrainRequest, FlushRequest, TagsRequest
from serfmp.model.services.record_versions import make_version
from serfmp.model.services.records import INSTANCES_LIMIT, RECORD_LIMIT
from serfmp.model.services.registrations import parse_registration
from serfmp.model.values import KEY_LIMIT, ValueEntry
from serfmp.process.packing import pack, unpack
from serfmp.process.state_files import read_state, write_state
from serfmp.render import destination
from serfmp.render.plan import RenderState
from serfmp.rollout import messages
from serfmp.rollout.node.run_store import StoredRun
from serfmp.services.detector.drains import DRAINS_LIMIT, REASON_LIMIT
from serfmp.services.detector.exchange import RECORDS_LIMIT
from serfmp.services.detector.part import ServicesPart
from serfmp.services.detector.stored_checks import decode_passing, encode_passing
from serfmp.services.record_messages import RecordSent, encode_records
from serfmp.system import task_records
from serfmp.system.task_calls import Report
from serfmp.values.handled import ABSENT_LIMIT, REMOVED_LIMIT, HandledWrites
from serfmp.values.limits import COMMIT_LIMIT, KEYS_LIMIT, STORE_LIMIT
from serfmp.values.value_map import MERGE_FACTOR
from serfmp.wire.messages import META_MAX, NAME_MAX, User
from serfmp.wire.msgpack_raw import MAX_ARRAY
from serfmp.wire.snapshot import SnapshotState
from serfmp.wire.tags import encode_tags
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, VERSIONS, Rig
from tests.harness.commands import run_command
from tests.manual.pages import ROOT

WRITING_CALL = re.compile(r"\b(?:StoredState|StateFile|(?:replace|exchange)_file|write_(?:state|at|bytes|text))\(")

WRITERS = {
    "agent/handover_file": (2, "test_the_handover"),
    "agent/kept_tags": (1, "test_tags"),
    "agent/state_directory": (2, "test_drains"),
    "config/keyring": (1, "test_the_keyring"),
    "detector/process": (2, "test_tags"),
    "detector/serf/local_tags": (1, "test_tags"),
    "detector/snapshot": (2, "test_the_snapshot"),
    "events/handlers/backlog_marks": (2, "test_backlog_marks"),
    "render/destination": (4, "test_a_rendered_file"),
    "rollout/worker/part": (1, "test_a_rollout"),
    "services/detector/announced_tags": (1, "test_check_states"),
    "services/detector/drains": (1, "test_drains"),
    "services/detector/registrations": (1, "test_registrations"),
    "services/detector/stale_view_tracker": (1, "test_last_known_members"),
    "system/task_records": (1, "test_the_record_of_a_task"),
    "values/detector/writes": (1, "test_the_store_and_its_exports"),
    "values/worker/handled_file": (2, "test_handled_values"),
}
"""For each module that stores files: the number of its writing calls, and its test."""

NO_STATE = (
    "process/state_files",
    "system/paths",
    "system/memory",
    "cli/commands/init/",
    "cli/commands/demo/",
    "testing/",
)
"""The writing functions themselves, shared memory, and the modules that write only a few lines of configuration."""

DEFAULTS = CoreConfig(OWN, OWN_ADDRESS, PORT)
MEMBERS = DEFAULTS.node_limit - 1
FULL_TAGS = {"k": "\x01" * (META_MAX - 7)}
REQUEST = ("rpc", 1, 1)

heavy = pytest.mark.release
"""For content of tens of megabytes."""


def test_each_writer_has_a_test():
    package = ROOT / "serfmp"
    found = {
        path.relative_to(package).with_suffix("").as_posix(): len(WRITING_CALL.findall(path.read_text("utf-8")))
        for path in package.rglob("*.py")
    }
    stored = {module: count for module, count in found.items() if count and not module.startswith(NO_STATE)}
    assert stored == {module: count for module, (count, _test) in WRITERS.items()}, "test the largest new file here"
    assert {test for _count, test in WRITERS.values()} <= globals().keys()


def long_name(number, length=NAME_MAX):
    return str(number).rjust(length, "n")


def store(rig, directory):
    """Let a core finish its writes, as its driver does. Return the files as the next agent reads them."""
    rig.core.request(REQUEST, FlushRequest(), rig.now)
    rig.take()
    while writes := [effect for effect in rig.effects if isinstance(effect, StoreState)]:
        rig.effects.clear()
        for effect in writes:
            write_state(f"{directory}/{effect.name}", 1, effect.content)
            rig.core.file_stored(effect, "", rig.now)
        rig.take()
    return {path.name: read_state(str(path), 1) for path in directory.iterdir()}


# --- the detector's files ---------------------------------------------------------------------------------------------


def stale_view(rig):
    return next(part for part in rig.core._parts if isinstance(part, ServicesPart)).stale_view


@pytest.mark.parametrize("count", [MAX_ARRAY + 1, pytest.param(MEMBERS, marks=heavy)])
def test_last_known_members(tmp_path, count):
    settings = {"has_state_dir": True, "dns_addr": "127.0.0.1:8600", "keys": (bytes(16),)}  # a key admits all members
    rng, records = random.Random(1), {}
    rig = Rig(**settings)
    for name in map(long_name, range(count)):
        record = records[name] = make_version({"id": rng.randbytes(RECORDS_LIMIT // MEMBERS - 16)})
        rig.alive(name, meta=encode_tags({RECORD_TAG: record.digest, "k": "v" * 450}))
    rig.merge(b"\x02\x80")
    rig.take()
    for name, record in records.items():
        rig.receive(User(encode_records(RecordSent(name, name, record.digest, "", record.record))))
    stale_view(rig).file.mark_changed()
    restored = stale_view(Rig(files=store(rig, tmp_path), **settings)).last_known_members
    assert {name: row.member.record for name, row in restored.items()} == {n: r.record for n, r in records.items()}


def test_drains(tmp_path):
    rig = Rig(has_state_dir=True)
    for number in range(DRAINS_LIMIT + 1):
        rig.core.request(REQUEST, DrainRequest(True, "\U0001f6a7" * REASON_LIMIT, owner=str(number)), rig.now)
    assert "maximum" in rig.answers()[-1].error
    rig.core.request(REQUEST, DrainRequest(True), rig.now)
    drains = rig.core.table("drains")
    assert len(drains) == DRAINS_LIMIT + 1
    assert Rig(has_state_dir=True, files=store(rig, tmp_path)).core.table("drains") == drains


def test_registrations(tmp_path):
    rig = Rig(has_state_dir=True, registration=True)
    for number in range(INSTANCES_LIMIT):
        meta = dict.fromkeys("ab", "v" * (RECORD_LIMIT // INSTANCES_LIMIT // 2 - 60))
        given = {"name": "web", "id": f"web-{number}", "port": 1000 + number, "meta": meta, "check": {"ttl": "1h"}}
        rig.core.request(REQUEST, RegisterRequest(parse_registration(given)), rig.now)
    rows = rig.core.table("registrations")
    assert len(rows) == INSTANCES_LIMIT
    assert Rig(has_state_dir=True, registration=True, files=store(rig, tmp_path)).core.table("registrations") == rows


def test_check_states():
    context = Rig().core._context
    services = [LocalService(long_name(number, 63), 80, True) for number in range(INSTANCES_LIMIT)]
    content = encode_passing(context, services, [service.id for service in services])
    assert decode_passing(context, content) == {(service.id, 80): True for service in services}


def test_tags(tmp_path):
    assert len(encode_tags(FULL_TAGS)) == META_MAX
    rig = Rig(has_state_dir=True)
    rig.core.request(REQUEST, TagsRequest(FULL_TAGS, ()), rig.now)
    store(rig, tmp_path)
    assert restore_tags(build_config({"node_name": OWN, "state_dir": str(tmp_path)}, print), print) == FULL_TAGS
    (tmp_path / "tags.json").write_bytes(tags_file_content(FULL_TAGS))
    assert read_tags_file(f"{tmp_path}/tags.json") == FULL_TAGS


def test_the_keyring(tmp_path):
    keys = tuple(number.to_bytes(32) for number in range(2 * MAX_ARRAY))  # only a query's size limits a listing
    update_keyring_file(f"{tmp_path}/keyring.json", (), keys)
    assert read_keyring_file(f"{tmp_path}/keyring.json") == keys


@heavy
def test_the_snapshot(tmp_path):
    members = dict.fromkeys(map(long_name, range(MEMBERS)), f"[{':'.join(['ffff'] * 8)}]:65535")
    state, path = SnapshotState(members, former=members), f"{tmp_path}/snapshot"
    file = snapshot.SnapshotFile(path)
    file.write(state.lines(), replace=True)
    for _ in range(snapshot.COMPACT_GROWTH - 1):  # until the next compaction
        file.write(state.lines(), replace=False)
    assert (tmp_path / "snapshot").stat().st_size < snapshot.LARGEST
    assert snapshot.load(path, rejoin=False) == (state, [])


@pytest.mark.integration
@heavy
def test_the_store_and_its_exports(launch, tmp_path):
    values = {long_name(number, KEY_LIMIT): bytes(STORE_LIMIT // KEYS_LIMIT) for number in range(KEYS_LIMIT)}
    flags = ["-orchestration", "-standalone"]
    with launch.serfmp("a", extra=[*flags, f"-state-dir={tmp_path}/a"]) as agent, Client(str(agent.options.rpc)) as one:
        writes = [calls.set_value(key, value) for key, value in values.items()]
        for start in range(0, len(writes), COMMIT_LIMIT):
            one.pipeline(writes[start : start + COMMIT_LIMIT])
    restarted = launch.serfmp("a", extra=[*flags, f"-state-dir={tmp_path}/a"])
    for form in "json", "consul":
        export = run_command(restarted, "value", "export", f"-format={form}").stdout
        (tmp_path / "export").write_text(export, encoding="utf-16")  # as PowerShell saves it
        assert MERGE_FACTOR * (tmp_path / "export").stat().st_size < FILE_LIMIT
        (tmp_path / "export").write_text(export, encoding="utf-8")
        empty = launch.serfmp(form, extra=[*flags, f"-state-dir={tmp_path}/{form}"])
        done = run_command(empty, "value", "import", f"{tmp_path}/export")
        assert done.returncode == 0, done.stderr
        with Client(str(empty.options.rpc)) as client:
            assert {entry.key: entry.value for entry in client.list_values()} == values


# --- the files of the supervisor and the workers ----------------------------------------------------------------------


@heavy
def test_the_handover(tmp_path):
    payload = bytes(USER_EVENT_SIZE_CAP)
    content = HandoverFile(
        OWN,
        1.0,
        "boot",
        members=[SavedMember(long_name(n), bytes(16), PORT, bytes(META_MAX), VERSIONS) for n in range(MEMBERS)],
        runs=[SavedRun("handler", n, "name", payload, False) for n in range(RUNS_SIZE_LIMIT // len(payload))],
        recent=[SavedEvent(n, "name", payload, False, False, 0.0) for n in range(DEFAULTS.event_buffer)],
    )
    handover_file.write_file(f"{tmp_path}/handover", content)
    assert handover_file.take_file(f"{tmp_path}/handover") == content


@heavy
def test_backlog_marks(tmp_path):
    events = limit_names(map(long_name, range(100)))
    marks = [backlog_marks.Mark(OWN, Traits(str(n), "title", "user"), events, 8192) for n in range(HANDLERS_LIMIT)]
    backlog_marks.replace_marks(f"{tmp_path}/agent", marks, 0.0)
    assert sorted(backlog_marks.read_marks(f"{tmp_path}/agent"), key=lambda mark: int(mark.handler.identity)) == marks


@heavy
def test_handled_values(tmp_path):
    """With 32 handlers of all keys. The 1,024 that are allowed would write 2 GB."""
    entries = [ValueEntry(long_name(n, KEY_LIMIT), 1, "", b"", bytes(8)) for n in range(ABSENT_LIMIT + KEYS_LIMIT)]
    handlers = [f"handler-{number}" for number in range(2 * REMOVED_LIMIT)]
    handled = HandledWrites(handlers[REMOVED_LIMIT:], {entry.key: entry for entry in entries[ABSENT_LIMIT:]})
    handled.merge({identity: {entry.key: entry.digest for entry in entries} for identity in handlers})
    write_state(f"{tmp_path}/handled-values", 1, pack(handled.digests))
    assert unpack(read_state(f"{tmp_path}/handled-values", 1)) == handled.digests


def test_a_rollout(tmp_path):
    names = tuple(long_name(number, 200) for number in range(messages.TARGETS_LIMIT))
    name, payload = "n" * messages.NAME_LIMIT, bytes(messages.PAYLOAD_LIMIT)
    task = messages.RolloutTask("0123abcd", name, payload, 1.0, 1.0, 1.0, False, 1.0, OWN, len(names))
    plan = messages.RolloutPlan(task, names, (), "", 1, 0, 0)
    services = tuple(long_name(number, 63) for number in range(2 * INSTANCES_LIMIT))
    run = StoredRun(task.id, 1, task, messages.pack_plan(plan), output=bytes(messages.OUTPUT_LIMIT), offered=services)
    write_state(f"{tmp_path}/run", 1, messages.encode(run))
    restored = messages.decode(read_state(f"{tmp_path}/run", 1), StoredRun)
    assert restored == run
    assert messages.unpack_plan(restored.plan) == plan


def test_the_record_of_a_task(tmp_path, monkeypatch):
    for directory in "_IN_MEMORY", "_ON_DISK":
        monkeypatch.setattr(task_records, directory, tmp_path / directory)
    record = task_records.Record(1, bytes(task_records.RECORDED_OUTPUT), 2**40, Report(code=1))
    task_records.save_record("run", record)
    assert task_records.load_record("run") == record


@heavy
def test_a_rendered_file(tmp_path):
    path, content = f"{tmp_path}/rendered", bytes(destination.SIZE_LIMIT)
    state = RenderState(members=frozenset(map(long_name, range(MEMBERS))))
    first, second = destination.Destination(path), destination.Destination(path)
    first.open()
    first.remember(state)
    first.write(content, Template("source", path))
    with pytest.raises(UserError, match="maximum"):
        first.write(content + b"\0", Template("source", path))
    first.close()
    second.open()
    assert second.state == state
    assert len(second.read()[0]) == len(content)
    second.close()
