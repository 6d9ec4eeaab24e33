import pytest

from tests.weave_py.router.bridge.foreign_rules.site import create_site
from tests.weave_py.router.bridge.iptables import NATIVE, needs


@pytest.fixture
def site():
    needs("nft", NATIVE)
    with create_site() as created:
        yield created
