"""What services add to the core as a whole."""

from serfmp.detector.journal import Recovered
from serfmp.model.core_config import CoreConfig
from serfmp.model.definitions import NEEDS_REGISTRATION
from serfmp.model.owned_tags import DRAINS_FILE
from serfmp.model.registration_requests import DeregisterRequest
from serfmp.services.detector.part import ServicesPart
from serfmp.services.detector.saved import CHECKS_FILE, LAST_KNOWN_FILE, REGISTRATIONS_FILE, SavedServices
from serfmp.values.detector.key_value_store import SavedValues
from tests.detector.rig import OWN, OWN_ADDRESS, PORT, Rig


def test_an_agent_without_registration_says_how_to_switch_it_on():
    rig = Rig()
    rig.core.request(("rpc", 1, 1), DeregisterRequest("web"), rig.now)
    assert [answer.error for answer in rig.answers()] == [NEEDS_REGISTRATION]


def test_only_files_that_others_or_checks_can_replace_are_caches():
    files = ServicesPart.state_files(CoreConfig(OWN, OWN_ADDRESS, PORT, registration=True, services=("web",)))
    assert {name for name, use in files.items() if use.is_cache} == {LAST_KNOWN_FILE, CHECKS_FILE}
    assert {name for name, use in files.items() if not use.is_cache} == {DRAINS_FILE, REGISTRATIONS_FILE}


def test_parts_and_core_use_different_names_in_the_journal():
    core, services, values = (set(kind.__struct_fields__) for kind in (Recovered, SavedServices, SavedValues))
    assert (core & services, (core | services) & values) == ({"record"}, set())
