// Fits new TCP connections to a narrow link, so that they need no ICMP error, which only a running daemon sends.
#pragma once
#include "packet.h"

#define MSS_OPTION NET16(0x0204)  // its kind and length (RFC 9293, section 3.2)

// The common TCP implementations put the maximum segment size (MSS) first among the options.
struct syn_header { __u32 ports, sequence, ack; __u8 offset, flags; __u16 window, checksum, urgent, option, mss; };

// Lowers the MSS of a SYN that leaves by a narrow link. The link's other end does the same for the other direction.
INLINE void clamp_mss(struct __sk_buff *skb, __u32 link)
{
    __u32 mtu = get_link_mtu(link);
    __u8 ip[10] __attribute__((aligned(2)));
    struct syn_header tcp;
    if (LIKELY(!mtu) || load_bytes(skb, ETHERNET, ip, sizeof(ip)))
        return;
    __u32 type = READ_CONTEXT(skb, protocol), start;
    if (type == TYPE_IPV4 && ip[0] == NO_OPTIONS && ip[9] == TCP && !(*(const __u16 *)(ip + 6) & IS_FRAGMENT))
        start = ETHERNET + IPV4_HEADER;
    else if (type == TYPE_IPV6 && ip[6] == TCP)
        start = ETHERNET + IPV6_HEADER;
    else
        return;
    __u16 largest = ETHERNET + mtu - start - TCP_HEADER, mss = NET16(largest);
    if (load_bytes(skb, start, &tcp, sizeof(tcp)) || !(tcp.flags & SYN) || tcp.offset >> 4 <= TCP_HEADER / 4 ||
        tcp.option != MSS_OPTION || NET16(tcp.mss) <= largest)
        return;
    if (!store_bytes(skb, start + __builtin_offsetof(struct syn_header, mss), &mss, sizeof(mss), 0))
        l4_csum_replace(skb, start + __builtin_offsetof(struct syn_header, checksum), tcp.mss, mss, sizeof(mss));
}
