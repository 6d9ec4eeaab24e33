// The mesh's IP-to-MAC bindings, which fastdp.bpf.c and offload.bpf.c share. fastdp/offload_maps.py encodes the values.
#pragma once
#include "packet.h"

#define THIS_HOST 0                     // as the `host` of a binding
#define NAME_FLAG (1ULL << 48)          // sets a peer's name apart from THIS_HOST

// `host` is THIS_HOST or a peer's name with NAME_FLAG. `port` is the ifindex of a local container's bridge port.
// By the second `known_at`, peers have this binding too.
struct binding { __u64 mac, host; __u32 port, known_at; };

// The addresses that exactly one host claims.
struct map DATA("maps") bindings = { BPF_MAP_TYPE_HASH, sizeof(struct ip), sizeof(struct binding), 262144, BPF_F_NO_PREALLOC };
