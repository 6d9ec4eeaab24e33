"""Reads and sets the options of bridges and their ports, as `bridge link` does. Source: linux/if_link.h."""

import socket

from linux.netlink.codec import Attributes, attribute, nested, parse_attributes, u8, u32
from linux.netlink.rtnetlink import link

BR_STATE_FORWARDING = 3
_IFLA_PROTINFO, _IFLA_INFO_SLAVE_DATA = 12, 5
_BR_FORWARD_DELAY, _BR_STP_STATE, _BR_MCAST_SNOOPING = 1, 5, 23
# IFLA_BR_NF_CALL_IPTABLES and IFLA_BR_NF_CALL_IP6TABLES.
_BR_NF_CALL = (36, 37)
_BRPORT_STATE, _BRPORT_FLUSH = 1, 24
_PORT_FLAGS = {
    "hairpin": 4,  # the bridge may send a frame back through the port on which it arrived
    "learning": 8,
    "unicast_flood": 9,
    "mcast_flood": 27,
    "bcast_flood": 30,
    "isolated": 33,
    "locked": 39,
}


class BridgeRequests(link.LinkRequests):
    def disable_stp_and_snooping(self, index: int) -> None:
        """Make a bridge forward without delay: turn off spanning tree and IGMP/MLD snooping."""
        # The kernel accepts a forward delay of 0 only once spanning tree is off.
        self._configure_bridge(index, u32(_BR_STP_STATE, 0))
        self._configure_bridge(index, u32(_BR_FORWARD_DELAY, 0), u8(_BR_MCAST_SNOOPING, 0))

    def enable_netfilter(self, index: int) -> None:
        """Make the IPv4 and IPv6 packets between a bridge's ports pass netfilter (needs br_netfilter)."""
        self._configure_bridge(index, *(u8(option, 1) for option in _BR_NF_CALL))

    def disable_netfilter(self, index: int) -> None:
        """Leave it to the host's sysctls whether the packets between a bridge's ports pass netfilter."""
        self._configure_bridge(index, *(u8(option, 0) for option in _BR_NF_CALL))

    def is_netfilter_enabled(self, index: int) -> bool:
        return all(self.get_netfilter_options(index))

    def get_netfilter_options(self, index: int) -> list[bool]:
        """Return a bridge's options nf_call_iptables and nf_call_ip6tables."""
        options = self._query_linkinfo(index, link.IFLA_INFO_DATA)
        return [options.get(option) == b"\1" for option in _BR_NF_CALL]

    def get_port_state(self, index: int) -> int | None:
        """Return the spanning tree state of a port; None if the interface is not a port or does not exist."""
        state = self._query_linkinfo(index, _IFLA_INFO_SLAVE_DATA).get(_BRPORT_STATE)
        return None if state is None else state[0]

    def list_port_flags(self) -> dict[int, dict[str, bool]]:
        """Return the flags of the ports of all bridges, by interface index."""
        return {
            link.IFINFOMSG.unpack_from(reply)[2]: parse_port_flags(parse_attributes(reply, link.IFINFOMSG.size))
            for reply in self.dump(link.RTM_GETLINK, link.encode_ifinfomsg(family=socket.AF_BRIDGE))
            if reply[0] == socket.AF_BRIDGE
        }

    def set_port_flags(self, index: int, **flags: bool) -> None:
        """Set flags of a port, by their names in `_PORT_FLAGS`."""
        self._configure_port(index, *(u8(_PORT_FLAGS[name], on) for name, on in flags.items()))

    def flush_fdb(self, port: int) -> None:
        """Delete the FDB entries that the bridge has learned on a port."""
        self._configure_port(port, attribute(_BRPORT_FLUSH, b""))

    def _query_linkinfo(self, index: int, part: int) -> Attributes:
        linkinfo = parse_attributes(self._query_attributes(index).get(link.IFLA_LINKINFO, b""))
        return parse_attributes(linkinfo.get(part, b""))

    def _configure_bridge(self, index: int, *options: bytes) -> None:
        # The kernel accepts these options only in RTM_NEWLINK.
        self.execute(link.RTM_NEWLINK, link.encode_ifinfomsg(index) + link.encode_linkinfo("bridge", *options))

    def _configure_port(self, index: int, *options: bytes) -> None:
        self.execute(
            link.RTM_SETLINK, link.encode_ifinfomsg(index, socket.AF_BRIDGE) + nested(_IFLA_PROTINFO, *options)
        )


def parse_port_flags(attributes: Attributes) -> dict[str, bool]:
    """Return the port flags among the attributes of a link message of the family AF_BRIDGE."""
    options = parse_attributes(attributes.get(_IFLA_PROTINFO, b""))
    return {name: options[kind] != b"\0" for name, kind in _PORT_FLAGS.items() if kind in options}
