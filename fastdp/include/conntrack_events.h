// Forgets a TCP connection when conntrack announces the end of its entry, so that its next segment meets the rules.
//
// The program is the filter of a netlink socket. It runs within the call that deletes the entry, and passes nothing on to the
// daemon. Source: linux/netfilter/nfnetlink_conntrack.h, `ctnetlink_conntrack_event`.
#pragma once
#include "connections.h"
#include "senders.h"

// A message begins with the family, and then has the tuples of both directions as nested attributes.
#define FAMILY_OFFSET 16
#define TUPLES_OFFSET 20
#define ATTRIBUTE_HEADER 4
#define SOURCE_OFFSET (3 * ATTRIBUTE_HEADER)

// CTA_TUPLE_PROTO of TCP, which follows the addresses.
struct tuple_ports {
    __u32 header, protocol_header; __u8 protocol, padding[3];
    struct { __u32 header; __u16 port, padding; } source, destination;
};

// Reads the tuple at `offset`, whose addresses have `size` bytes. Returns whether it is TCP's.
INLINE int read_tuple(struct __sk_buff *skb, __u32 offset, const __u32 size, struct flow_key *key)
{
    struct tuple_ports ports;
    __u32 source = offset + SOURCE_OFFSET, destination = source + size + ATTRIBUTE_HEADER;
    if (load_bytes(skb, destination + size, &ports, sizeof(ports)) || ports.protocol != TCP)
        return 0;
    *key = (struct flow_key){ .ports = ports.source.port | ports.destination.port << 16, .protocol = TCP, .is_ipv6 = size > 4 };
    map_ipv4(&key->addresses.source, 0);
    map_ipv4(&key->addresses.destination, 0);
    return !load_bytes(skb, source, &key->addresses.source.word[4 - size / 4], size) &&
           !load_bytes(skb, destination, &key->addresses.destination.word[4 - size / 4], size);
}

// Forgets the connection of which the tuple at `offset` is one direction.
INLINE void forget_tuple(struct __sk_buff *skb, __u32 offset, __u8 family)
{
    struct flow_key key;
    if (!(family == AF_INET ? read_tuple(skb, offset, 4, &key) : read_tuple(skb, offset, 16, &key)))
        return;
    const struct binding *source = map_lookup(&bindings, &key.addresses.source);
    key.port = source ? source->port : 0;
    __u64 hash = hash_key(&key);
    const struct flow *flow = map_lookup(&connections, &hash);
    if (flow && !differ(&flow->key, &key, sizeof(key)))
        delete_connection(flow, hash);
}

// Either direction may be the only one that is found, since a container's binding may end before its entries.
INLINE void forget_entry(struct __sk_buff *skb)
{
    __u8 family;
    __u16 length;
    if (load_bytes(skb, FAMILY_OFFSET, &family, sizeof(family)) || load_bytes(skb, TUPLES_OFFSET, &length, sizeof(length)))
        return;
    forget_tuple(skb, TUPLES_OFFSET, family);
    forget_tuple(skb, TUPLES_OFFSET + length, family);
}
