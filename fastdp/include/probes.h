// Answers the kernel probes of other peers, and records the replies to ours. fastdp/probes.py sends and evaluates them.
#pragma once
#include "forwarding.h"

// Each peer's last reply to a kernel probe. The upcall may wait in the control TAP of a slow daemon, or find it full.
struct reply { __u64 seen; __u16 link; __u8 serial[2]; __u32 size; };
struct map DATA("maps") replies = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct reply), 4096, 0 };

INLINE enum probe_kind read_probe(struct __sk_buff *skb)
{
    struct probe probe;
    if (load_bytes(skb, ETHERNET, &probe, sizeof(probe)))
        return NO_PROBE;
    return probe.zeros[0] | probe.zeros[1] | probe.zeros[2] | probe.zeros[3] | probe.zeros[4] ? NO_PROBE : probe.kind;
}

// Returns a probe to its sender along our route, which proves that we forward in both directions without the daemon.
INLINE int answer_probe(struct __sk_buff *skb, const struct peer *sender, __u32 vni)
{
    __u32 zero = 0;
    struct router *daemon = map_lookup(&router, &zero);
    if (!daemon || sender->kind != FAST)
        return TC_ACT_SHOT;
    // A constant initialiser would add a data section, with which the kernel refuses the type information.
    struct probe reply = { 0 };
    reply.kind = REPLY;
    reply.away = now_ns() > daemon->alive + ROUTER_AWAY;
    __builtin_memcpy(reply.name, daemon->name, sizeof(reply.name));
    if (store_bytes(skb, ETHERNET, &reply, sizeof(reply), 0) || set_tunnel_key(skb, sender, vni, ORIGIN_TTL))
        return drop(NO_KEY);
    return redirect(sender->device, 0);
}

INLINE void record_reply(struct __sk_buff *skb, __u32 source, __u32 link)
{
    struct reply reply = { .seen = now_ns(), .link = link, .size = skb->len };
    if (!load_bytes(skb, ETHERNET + sizeof(struct probe), reply.serial, sizeof(reply.serial)))
        map_update(&replies, &source, &reply, BPF_ANY);
}
