"""Tags that clients change survive a restart of an agent with a state directory."""

import json
import shutil
from pathlib import Path

import pytest

from serfmp.agent.kept_tags import FORMAT, restore_tags
from serfmp.client import Client
from serfmp.config.build import build_config
from serfmp.process.packing import pack
from serfmp.process.state_files import write_state
from serfmp.system.host import boot_id
from tests.harness import eventually
from tests.harness.commands import run_command
from tests.harness.disks import small_disk

RECORDED = Path(__file__).parent.parent / "data/kept-tags-1/kept-tags"


def restore(directory, tags, **settings):
    lines = []
    config = build_config({"node_name": "n", "state_dir": str(directory), "tags": tags, **settings}, lines.append)
    return restore_tags(config, lambda level, _text: lines.append(level)), lines


@pytest.mark.parametrize(
    ("configured", "last", "today", "expected"),
    [
        ({"role": "replica"}, {"role": "primary"}, {"role": "replica"}, {"role": "primary"}),
        ({"role": "replica"}, {"role": "primary"}, {"role": "spare"}, {"role": "spare"}),
        ({"role": "replica"}, {"role": "primary"}, {}, {}),
        ({"canary": ""}, {}, {"canary": "", "rack": "1"}, {"rack": "1"}),
        ({}, {"version": "2"}, {"version": "3"}, {"version": "3"}),
        ({"rack": "1"}, {"rack": "1", "svc.web": "80"}, {"rack": "2"}, {"rack": "2", "svc.web": "80"}),
        ({}, {"latin": "\udcfc"}, {}, {"latin": "\udcfc"}),
        ({}, {"long": "x" * 300}, {"other": "y" * 300}, {"other": "y" * 300}),
    ],
)
def test_changes_stay_unless_the_configuration_changed_that_tag_or_has_no_room(
    tmp_path, configured, last, today, expected
):
    write_state(f"{tmp_path}/kept-tags", FORMAT, pack(["n", boot_id(), configured, last]))
    assert restore(tmp_path, today)[0] == expected
    assert (tmp_path / "kept-tags").exists() == (expected != today)


@pytest.mark.parametrize(
    ("node", "boot", "settings", "expected"),
    [
        ("original", boot_id(), {}, {"svc.old": "1"}),
        ("n", "another boot", {}, {"role": "primary"}),
        ("n", boot_id(), {"services": ["web:81"]}, {"role": "primary"}),
    ],
    ids=["clone", "reboot", "configured service"],
)
def test_a_clone_keeps_no_tag_and_a_service_tag_needs_its_boot(tmp_path, node, boot, settings, expected):
    content = pack([node, boot, {"svc.old": "1"}, {"role": "primary", "svc.web": "80"}])
    write_state(f"{tmp_path}/kept-tags", FORMAT, content)
    assert restore(tmp_path, {"svc.old": "1"}, **settings)[0] == expected


def test_a_recorded_file_opens_a_damaged_one_is_reported_and_a_newer_one_stays(tmp_path):
    path = Path(shutil.copy(RECORDED, tmp_path))
    assert restore(tmp_path, {"role": "replica"}) == ({"role": "primary"}, ["INFO"])
    path.write_bytes(path.read_bytes()[:-1])
    assert restore(tmp_path, {"role": "replica"}) == ({"role": "replica"}, ["ERR"])
    write_state(str(path), FORMAT + 1, b"")
    assert restore(tmp_path, {"role": "replica"}) == ({"role": "replica"}, ["ERR"])
    assert path.exists()


@pytest.mark.parametrize(
    ("boot", "expected"), [(boot_id(), "primary"), ("another boot", "replica")], ids=["same", "new"]
)
def test_with_only_a_snapshot_a_boot_undoes_all_changes(tmp_path, boot, expected):
    settings = {"node_name": "n", "snapshot_path": f"{tmp_path}/snapshot", "tags": {"role": "replica"}}
    config = build_config(settings, print)
    write_state(f"{config.state_dir}/kept-tags", FORMAT, pack(["n", boot, config.tags, {"role": "primary"}]))
    assert restore_tags(config, print) == {"role": expected}


@pytest.mark.integration
def test_tags_follow_clients_reloads_and_edits_through_restarts(launch, tmp_path):
    def configure(**tags):
        (tmp_path / "c.json").write_text(json.dumps({"tags": tags, "state_dir": f"{tmp_path}/state"}))

    def run_agent(*commands, **reloaded):
        """Start an agent, and return the tags that its handlers first see. Then change them, and stop it."""
        handler = "query:tags=echo $SERF_TAG_ROLE,$SERF_TAG_RACK"
        with launch.serfmp("n", handlers=[handler], extra=[f"-config-file={tmp_path}/c.json"]) as agent:
            seen = json.loads(run_command(agent, "query", "-format=json", "tags").stdout)["Responses"]["n"].strip()
            if reloaded:
                configure(**reloaded)
            for command in commands:
                assert run_command(agent, *command.split()).returncode == 0
            with Client(str(agent.options.rpc)) as client:
                client.leave()
            agent.wait_exit(60)
        return seen

    configure(role="replica", rack="1")
    assert (run_agent(), (tmp_path / "state/kept-tags").exists()) == ("replica,1", False)
    run_agent("tags -set role=primary")
    assert run_agent("reload", role="replica", rack="2") == "primary,1"
    configure(role="replica", rack="1")
    assert run_agent() == "primary,1"
    configure(role="spare", rack="1")
    assert run_agent() == "spare,1"
    configure(role="replica", rack="1")
    assert run_agent() == "replica,1"


def test_a_tags_file_discards_the_changes(tmp_path):
    write_state(f"{tmp_path}/kept-tags", FORMAT, pack(["n", boot_id(), {}, {"role": "primary"}]))
    assert (restore(tmp_path, {}, tags_file="other")[0], (tmp_path / "kept-tags").exists()) == ({}, False)


def test_a_tags_file_in_the_state_directory_stays(tmp_path):
    path = tmp_path / "tags"
    path.write_text('{"role": "primary"}')
    _tags, logged = restore(tmp_path, {}, tags_file=str(path))
    assert logged == []
    assert path.read_text() == '{"role": "primary"}'


@pytest.mark.integration
@pytest.mark.root
def test_a_full_disk_blocks_no_change_and_revives_no_older_one(launch):
    with small_disk() as disk:
        agent, path = launch.serfmp("n", extra=[f"-state-dir={disk.path}/state"]), disk.path / "state/kept-tags"
        assert run_command(agent, "tags", "-set", "role=primary").returncode == 0
        eventually(path.exists, 60, "the change is kept")
        disk.fill()
        assert run_command(agent, "tags", "-set", "role=replica").returncode == 0
        eventually(lambda: not path.exists(), 60, "the outdated file is gone")
        disk.free()
        eventually(lambda: b"replica" in path.read_bytes(), 60, "the write is repeated", ignoring=(OSError,))
        agent.close()


@pytest.mark.integration
def test_an_agent_keeps_drains_and_tags_beside_its_snapshot_and_members_only_in_it(launch, tmp_path):
    flags = [f"-snapshot={tmp_path}/snapshot", "-service=web:80"]
    with launch.serfmp("peer") as peer, launch.serfmp("n", extra=flags, join=[peer]) as agent:
        assert run_command(agent, "drain").stderr == ""
        run_command(agent, "tags", "-set", "role=primary")
        eventually((tmp_path / "snapshot.state/kept-tags").exists, 60, "the tags are stored")
    (tmp_path / "snapshot").unlink()
    with launch.serfmp("n", extra=flags) as agent:
        assert "draining" in run_command(agent, "services", "web").stdout
        assert "role=primary" in run_command(agent, "members").stdout
        assert "unreached" not in agent.client().stats()["serf"]
    with launch.serfmp("n", extra=[*flags, "-orchestration", f"-state-dir={tmp_path}/other"]) as agent:
        assert "draining" in run_command(agent, "services", "web").stdout
        assert "role=primary" in run_command(agent, "members").stdout
    assert not (tmp_path / "snapshot.state/drain").exists()


@pytest.mark.integration
def test_a_snapshot_in_a_shared_directory_does_not_prevent_the_start(launch, tmp_path):
    (tmp_path / "shared").mkdir()
    write_state(f"{tmp_path}/shared/snapshot.state/kept-tags", FORMAT, pack(["n", boot_id(), {}, {"s3": "ready"}]))
    (tmp_path / "shared").chmod(0o777)
    agent = launch.serfmp("n", extra=[f"-snapshot={tmp_path}/shared/snapshot"])
    assert "state_dir" in run_command(agent, "drain").stderr
    assert "state_dir" not in run_command(agent, "reload").stdout
