// For how long the flow cache may repeat a verdict.
//
// A *short* lifetime simply runs out soon after any change. An established TCP connection gets a *long* one, which outlasts the
// pauses of a connection pool, so the daemon must end it when something changes (weave_py/router/flow_cache/changes.py). It ends all
// lifetimes by a new `generation`. To end some, it writes the next number into `revocations`, and each flow looks there at its
// next packet. Neither costs the daemon more for many flows than for one.
#pragma once
#include "offload.h"

#define LIFETIME SECOND
#define REVOKED 0x10000                 // as a flow's `generation`; that of the settings has 16 bits

INLINE int is_unexpired(const struct context *context, const struct flow *flow)
{
    return LIKELY(context->cpu->now < flow->expires && flow->generation == context->settings->generation);
}

// A short lifetime is renewed after half of its time. A long one is renewed after a half to three quarters, depending on the
// flow, so that the connections of a pool do not all renew at once.
INLINE int is_renewal_due(const struct context *context, const struct flow *flow)
{
    __u64 quarter = context->terms->long_lifetime / 4, jitter = quarter * (flow->reverse * HASH_FACTOR >> 56) >> 8;
    return RARELY(flow->tcp.must_renew || context->cpu->now + (flow->is_long ? quarter + jitter : LIFETIME / 2) >= flow->expires);
}

// Lets a lifetime end soon unless it is renewed.
INLINE void shorten_lifetime(const struct context *context, struct flow *flow)
{
    __u64 soon = context->cpu->now + LIFETIME / 2;
    if (flow->expires > soon)
        flow->expires = soon;
}

// fastdp/offload_maps.py computes the same subjects and slots.
INLINE __u64 fold_address(const struct ip *address)
{
    return __builtin_bswap64(address->half[0]) + __builtin_bswap64(address->half[1]);
}

INLINE int is_revoked(const struct flow *flow, __u64 subject)
{
    __u32 slot = subject * HASH_FACTOR >> (64 - REVOCATION_BITS);
    const __u64 *revocation = map_lookup(&revocations, &slot);
    return revocation && *revocation > flow->checked;
}

// Ends a flow's lifetime if a revocation concerns it. Its addresses are those of its two ends, whatever NAT does between them.
INLINE void apply_revocations(const struct context *context, struct flow *flow)
{
    // The daemon writes this number after the others.
    __u64 latest = *(const volatile __u64 *)&context->terms->revocation;
    if (LIKELY(latest == flow->checked))
        return;
    __u64 source = fold_address(&flow->key.addresses.source), destination = fold_address(&flow->action.addresses.destination);
    if ((!flow->is_long && context->terms->short_revocation > flow->checked) || is_revoked(flow, source) ||
        is_revoked(flow, destination) || is_revoked(flow, source * destination) ||
        (flow->key.port && is_revoked(flow, flow->key.port)) || (flow->action.port && is_revoked(flow, flow->action.port)))
        flow->generation = REVOKED;
    else
        flow->checked = latest;
}
