"""Applications cache results with pickle, as Django does, and read the cache after an upgrade."""

import pickle
import re
from pathlib import Path

import pytest

from serfmp import __version__
from tests.client.pickled_results import field_names, make_samples

PICKLES = Path(__file__).parents[1] / "data" / "pickles"
BEFORE_THE_CHANGELOG = [f"0.{minor}.0" for minor in range(11, 0, -1)]
CHANGELOG = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
VERSIONS = [*re.findall(r"(?m)^## (\d+\.\d+\.\d+)", CHANGELOG), *BEFORE_THE_CHANGELOG]


def test_the_changelog_begins_with_this_version_and_each_pickle_is_from_a_release():
    assert VERSIONS[0] == __version__
    assert {path.stem for path in PICKLES.iterdir()} <= set(VERSIONS)


@pytest.mark.parametrize("release", sorted({*VERSIONS[1:], *(path.stem for path in PICKLES.iterdir())}))
def test_the_results_that_a_release_pickled_load_with_defaults_for_newer_fields(release):
    """A class that moves needs an alias in its old module. A dataclass that grows needs `loads_older_pickles`."""
    classes = {type(result).__name__: type(result) for result, _ in make_samples()}
    samples = pickle.loads((PICKLES / f"{release}.pickle").read_bytes())
    assert "Member" in {type(result).__name__ for result, _ in samples}
    for result, values in samples:
        expected = classes[type(result).__name__](**values)
        assert type(result) is type(expected)
        for name in field_names(type(expected)):
            assert getattr(result, name) == getattr(expected, name), (type(result), name)
