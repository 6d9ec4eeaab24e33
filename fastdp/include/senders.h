// Recognises the frames that a process of this host has written to an interface. senders.bpf.c has the theory.
#pragma once
#include "helpers.h"

#define AF_INET 2
#define AF_INET6 10
#define CHECKED 3             // PACKET_OTHERHOST, the type of bridged unicast. No socket can choose a type
#define INJECTED 0x7e210000   // a priority; fastdp/senders.py has the same

// Returns whether a frame comes from a packet socket, an XDP socket or a tap device, instead of an IP stack.
INLINE int is_built_by_sender(const struct __sk_buff *skb)
{
    const struct bpf_sock *socket = skb->sk;
    return socket && socket->family != AF_INET && socket->family != AF_INET6;
}

// Returns whether a frame began at such a socket of this host, and has not been recognised as the router's.
INLINE int is_injected(const struct __sk_buff *skb)
{
    return RARELY(!skb->ingress_ifindex) && (skb->priority == INJECTED || (skb->pkt_type == HOST && is_built_by_sender(skb)));
}
