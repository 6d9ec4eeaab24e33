"""IPsec security associations and policies, as `ip xfrm` shows them. Needs a kernel with ESP: `script/test-guest`."""

import pytest

from fastdp import esp, ipsec
from fastdp.esp_session import REQID
from fastdp.ipsec import find_esp_problem, remove_ipsec_state
from linux.netlink.xfrm import Xfrm, XfrmDirection, XfrmError, XfrmPolicy, XfrmState
from tests.namespaces import namespace, run, within

NO_ESP = find_esp_problem()
pytestmark = pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP")
ENDS = {4: ("10.0.0.1", "10.0.0.2"), 6: ("fd00::1", "fd00::2")}
KEY = bytes(range(esp.KEY_BYTES))


@pytest.mark.parametrize("version", [4, 6])
def test_security_associations_appear_in_ip_xfrm_and_are_removed(version: int) -> None:
    here, there = ENDS[version]

    def work() -> None:
        with Xfrm() as xfrm:
            spi = xfrm.allocate_spi(there, here, REQID)
            inward = XfrmState(there, here, spi, REQID)
            xfrm.update_sa(inward, KEY)
            outward = XfrmState(here, there, 0xC1234567, REQID)
            xfrm.add_sa(outward, KEY)
            with pytest.raises(XfrmError, match="c1234567"):
                xfrm.add_sa(outward, KEY)
            assert {state.spi for state in xfrm.list_sas()} == {spi, 0xC1234567}
            assert xfrm.get_sa(outward)._replace(added_at=0) == outward

    with namespace() as name:
        within(name, work)
        shown = run("ip", "-n", name, "-d", "xfrm", "state")
        assert f"src {here} dst {there}" in shown and "proto esp spi 0xc1234567" in shown and "mode transport" in shown
        assert f"aead rfc4106(gcm(aes)) 0x{KEY.hex()} 128" in shown
        assert "flag esn" in shown and "replay_window 256, bitmap-length 8" in shown and f"reqid {REQID}" in shown
        within(name, remove_ipsec_state)
        assert run("ip", "-n", name, "xfrm", "state") == ""


@pytest.mark.parametrize("udp_port", [0, 6784])
@pytest.mark.parametrize("version", [4, 6])
def test_renewal_changes_only_the_lifetime_and_revives_nothing(version: int, udp_port: int) -> None:
    def work() -> None:
        with Xfrm() as xfrm:
            xfrm.add_sa(XfrmState(*ENDS[version], 0x1234, REQID, udp_port=udp_port), KEY)
            (before,) = xfrm.list_sas()
            xfrm.renew_sa(before, 600)
            (after,) = xfrm.list_sas()
            assert after.lifetime >= 600 and after._replace(lifetime=0) == before
            assert KEY.hex() in run("ip", "-n", name, "xfrm", "state")
            xfrm.delete_sa(after)
            xfrm.renew_sa(after, 600)
            assert not xfrm.list_sas()

    with namespace() as name:
        within(name, work)


@pytest.mark.parametrize("version", [4, 6])
def test_policies_appear_in_ip_xfrm_and_are_removed(version: int) -> None:
    here, there = ENDS[version]
    mine = XfrmPolicy(XfrmDirection.OUT, here, there, 6784, 0xC1234567, REQID)
    arriving = XfrmPolicy(XfrmDirection.IN, there, here, 6784, 0, REQID)

    def work() -> None:
        with Xfrm() as xfrm:
            xfrm.set_policy(XfrmPolicy(XfrmDirection.OUT, here, there, 6784, 0, REQID))
            xfrm.set_policy(mine)
            xfrm.set_policy(arriving)
            assert set(xfrm.list_policies()) == {mine, arriving}
            xfrm.delete_policy(arriving)
            xfrm.delete_policy(arriving)
            assert xfrm.list_policies() == [mine]

    with namespace() as name:
        within(name, work)
        length = 32 if version == 4 else 128
        shown = run("ip", "-n", name, "xfrm", "policy")
        assert f"src {here}/{length} dst {there}/{length} proto udp dport 6784" in shown
        assert "dir out" in shown and "proto esp spi 0xc1234567" in shown and "mode transport" in shown
        within(name, remove_ipsec_state)
        assert run("ip", "-n", name, "xfrm", "policy") == ""


def test_weave_net_policy_with_a_mark_is_parsed_and_removed() -> None:
    def work() -> list[XfrmPolicy]:
        with Xfrm() as xfrm:
            return xfrm.list_policies()

    with namespace() as name:
        between = ("src", "10.0.0.1/32", "dst", "10.0.0.2/32", "proto", "udp", "dir", "out")
        template = ("tmpl", "src", "10.0.0.1", "dst", "10.0.0.2", "proto", "esp", "spi", "7", "mode", "transport")
        run("ip", "-n", name, "xfrm", "policy", "add", *between, "mark", "0x20000", "mask", "0x20000", *template)
        assert within(name, work) == [
            XfrmPolicy(XfrmDirection.OUT, "10.0.0.1", "10.0.0.2", 0, 7, 0, ipsec.WEAVE_NET_MARK)
        ]
        within(name, remove_ipsec_state)
        assert within(name, work) == []
