"""The parser of /proc/net/ip_vs. tests/weave_py/policy/test_ipvs.py has the cases that need the kernel."""

from ipaddress import ip_address

from linux.netlink.ipvs import Destination, parse_draining

TABLE = """\
IP Virtual Server version 1.2.1 (size=4096)
Prot LocalAddress:Port Scheduler Flags
  -> RemoteAddress:Port Forward Weight ActiveConn InActConn
TCP  0A60000A:0050 rr
  -> 0A200103:1538      Masq    0      2          10
  -> 0A200104:1538      Masq    1      5          0
  -> 0A200105:1538      Route   0      5          0
UDP  0A60000A:0035 rr
  -> 0A200106:0035      Masq    0      0          1
TCP  [fd00:0096:0000:0000:0000:0000:0000:000a]:01BB rr persistent 2700000 80000000
  -> [fd00:0032:0000:0000:0000:0000:0a20:0103]:20FB      Masq    0      0          1
  -> [fd00:0032:0000:0000:0000:0000:0a20:0104]:20FB      Masq    10     1          1
FWM  00000001 rr
  -> 0A200107:0050      Masq    0      1          0
"""


def test_only_tcp_destinations_with_nat_and_the_weight_0_are_draining_in_both_families():
    assert dict(parse_draining(TABLE.splitlines())) == {
        Destination(ip_address("10.96.0.10").packed, 80, ip_address("10.32.1.3").packed, 5432): 12,
        Destination(ip_address("fd00:96::a").packed, 443, ip_address("fd00:32::a20:103").packed, 8443): 1,
    }
