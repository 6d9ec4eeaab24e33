// Keeps the frames of other processes' packet and XDP sockets out of the tunnel.
//
// Theory of operation
//
// CAP_NET_RAW lets a process write any frame to any interface of its network namespace, past all IP hooks. Its socket
// gives such a frame away, but the copies of a flood and the segments of a GSO frame have no socket. So a frame is labelled
// while it still has one, and dropped where it would enter the tunnel. An XDP socket and PACKET_QDISC_BYPASS skip tc, too:
//
//   written to      through tc                          past tc
//   the bridge      weave_label labels it               the table `bridge weave` labels what weave_label has not seen
//   a TAP device    weave_label labels it               it keeps its socket, since the kernel does not segment it
//   VXLAN           it still has its socket             it has no tunnel key, so the device drops it
//
// weave_tap drops such frames at the TAP devices, and the program `egress` of fastdp.bpf.c at the VXLAN devices. A rollback
// replaces both, and what it leaves behind does no harm.
#include "include/senders.h"

// The cookies of the router's open packet sockets. The kernel never uses a cookie twice.
struct map DATA("maps") own_sockets = { BPF_MAP_TYPE_HASH, sizeof(__u64), 1, 1024, BPF_F_NO_PREALLOC };

INLINE int is_from_router(struct __sk_buff *skb)
{
    __u64 cookie = get_socket_cookie(skb);
    return map_lookup(&own_sockets, &cookie) != 0;
}

SECTION("weave_label") int label_frame(struct __sk_buff *skb)
{
    if (is_injected(skb) && !is_from_router(skb))
        skb->priority = INJECTED;
    else if (skb->pkt_type == HOST)
        change_type(skb, CHECKED);
    return TC_ACT_UNSPEC;
}

// A socket filter: it returns the number of bytes that pass.
SECTION("weave_tap") int filter_frame(struct __sk_buff *skb)
{
    return is_injected(skb) ? 0 : skb->len;
}
