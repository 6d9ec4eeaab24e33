"""Receives the packets that `log` rules send to an NFLOG group, such as those that network policy drops.

The kernel delivers the first bytes of a packet and the rule's log prefix; no daemon such as ulogd is involved.
Source: linux/netfilter/nfnetlink_log.h.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from linux.netlink import codec
from linux.netlink.session import Session
from linux.nft.wire import as_nft_error

GROUP = 86
_NFULNL_MSG_PACKET, _NFULNL_MSG_CONFIG = 0x400, 0x401
_CFG_CMD, _CFG_MODE, _CFG_TIMEOUT, _CFG_QTHRESH = 1, 2, 4, 5
_CMD_BIND, _COPY_PACKET = 1, 2
_NFULA_PAYLOAD, _NFULA_PREFIX = 9, 10
_BUFFER_BYTES = 1 << 20
# The kernel collects packets and delivers them together, until this time has passed or this many are queued.
_FLUSH_CENTISECONDS, _FLUSH_PACKETS = 10, 32


@dataclass(frozen=True, slots=True)
class LoggedPacket:
    """The log prefix of a rule, and the first bytes of the packet that it matched, from the IP header on."""

    prefix: str
    packet: bytes


class PacketLog(Session):
    """A listener on an NFLOG group in the namespace of the creating thread. Closing it leaves the group.

    Its descriptor is readable when packets are waiting. Packets that overflow the socket's buffer are lost.
    """

    def __init__(self, group: int = GROUP, snaplen: int = 96) -> None:
        """Raises NftError, with EBUSY if another program uses the group."""
        super().__init__(codec.NETLINK_NETFILTER)
        mode = codec.attribute(_CFG_MODE, snaplen.to_bytes(4, "big") + bytes((_COPY_PACKET, 0)))
        flushing = codec.be32(_CFG_TIMEOUT, _FLUSH_CENTISECONDS) + codec.be32(_CFG_QTHRESH, _FLUSH_PACKETS)
        try:
            self.reserve_buffers(_BUFFER_BYTES)
            with as_nft_error(f"unable to listen to packet log group {group}"):
                for options in (codec.u8(_CFG_CMD, _CMD_BIND), mode + flushing):
                    self.execute(_NFULNL_MSG_CONFIG, codec.encode_nfgenmsg(0, group) + options)
        except BaseException:
            self.close()
            raise

    def read_packets(self) -> Iterator[LoggedPacket]:
        """Yield the packets that were logged since the last call, without blocking."""
        for kind, payload, _ in self.read_notifications():
            if kind == _NFULNL_MSG_PACKET:
                attributes = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
                prefix = codec.decode_string(attributes.get(_NFULA_PREFIX, b""))
                yield LoggedPacket(prefix, attributes.get(_NFULA_PAYLOAD, b""))
