"""What a registration may ask of its agent."""

import pytest

from serfmp.errors import UserError
from serfmp.model.definitions import MAINTENANCE_PREFIX, RegisteredCheck, Registration, ServiceDefinition
from serfmp.model.services.registration_rules import CHECKS_LIMIT, validate_registration


def validate(*checks):
    validate_registration(Registration(ServiceDefinition("web", "web", 80, "web.example"), checks), "192.0.2.1")


@pytest.mark.parametrize("host", ["", "WEB.example", "192.0.2.1", "localhost", "127.0.0.9", "::1"])
def test_a_check_may_connect_to_its_instance_and_to_this_host(host):
    validate(RegisteredCheck("id", "name", probe={"tcp": 80}, host=host))


@pytest.mark.parametrize("host", ["192.0.2.2", "other.example", "localhost.other.example"])
def test_a_check_may_connect_to_no_other_host(host):
    with pytest.raises(UserError, match="may connect only to its instance"):
        validate(RegisteredCheck("id", "name", probe={"tcp": 80}, host=host))


def test_a_check_cannot_pose_as_a_maintenance():
    with pytest.raises(UserError, match="invalid check ID"):
        validate(RegisteredCheck(f"{MAINTENANCE_PREFIX}web", "name"))


def test_the_checks_of_an_instance_are_limited():
    checks = [RegisteredCheck(str(number), "name") for number in range(CHECKS_LIMIT + 1)]
    validate(*checks[1:])
    with pytest.raises(UserError, match="too many checks"):
        validate(*checks)
