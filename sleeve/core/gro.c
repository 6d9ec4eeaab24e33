/* Software GRO: coalesces consecutive frames of one flow on their way to the bridge. The kernel segments them again for
 * receivers that need single frames.
 *
 * It handles TCP and UDP over IPv4 without options or IPv6 without extension headers: no fragments, VLAN tags or
 * padding, and all checksums verified (UDP's must be present). Headers must be equal except for length, identification
 * (consecutive or, with DF, constant), sequence number (consecutive), and PSH and FIN on the last. Other frames pass
 * unchanged, after the held frames of their flow. Source: virtio 1.2, §5.1.6; Linux, net/ipv4/tcp_offload.c.
 */
#include <errno.h>
#include <unistd.h>

#include "core.h"

/* A frame's header fields. `mergeable`: its lengths allow it to begin or continue a coalesced frame. */
typedef struct {
    uint8_t *frame;
    uint32_t size, l3, l4, header, payload, hash, sequence;
    uint16_t id;
    bool v6, udp, mergeable;
} parsed_frame;

static void write_tap(gro_table *gro, struct iovec *iov, int iov_count)
{
    while (writev(gro->core->tap, iov, iov_count) < 0) {
        if (errno == EINTR)
            continue;
        counter_add(gro->core->counts, TAP_WRITE_ERROR, 1);
        return;
    }
}

static void write_single_frame(gro_table *gro, uint8_t *frame, uint32_t size)
{
    static vnet_header plain;
    struct iovec iov[2] = {{&plain, sizeof plain}, {frame, size}};
    write_tap(gro, iov, 2);
}

static void write_flow(gro_table *gro, gro_flow *f)
{
    if (f->count == 1) {
        write_single_frame(gro, f->frame, f->size);
        return;
    }
    uint8_t *ip = f->frame + f->l3, *l4 = f->frame + f->l4;
    uint32_t l4_size = f->total - f->l4;
    vnet_header head = {
        .flags = VNET_NEEDS_CSUM, .gso_type = f->udp ? VNET_UDP : f->v6 ? VNET_TCP6 : VNET_TCP4,
        .header = (uint16_t)f->header, .gso_size = (uint16_t)f->gso_size,
        .csum_start = (uint16_t)f->l4, .csum_offset = f->udp ? 6 : 16,
    };
    if (f->v6) {
        put16(ip + 4, l4_size);
    } else {
        put16(ip + 2, f->total - f->l3);
        memset(ip + 10, 0, 2);
        uint16_t checksum = (uint16_t)~csum_fold(csum_partial(0, ip, 20));
        memcpy(ip + 10, &checksum, 2);
    }
    if (f->udp)
        put16(l4 + 4, l4_size);
    else
        l4[13] |= f->last_flags;
    uint16_t pseudo_header = csum_fold(csum_pseudo_header(ip, f->v6, f->udp ? 17 : 6, l4_size));
    memcpy(l4 + head.csum_offset, &pseudo_header, 2);
    f->iov[0] = (struct iovec){&head, sizeof head};
    write_tap(gro, f->iov, (int)f->count + 1);
    counter_add(gro->core->counts, CORE_MERGED, f->count);
}

static void remove_flow(gro_table *gro, uint32_t i)
{
    gro->used--;
    if (i < gro->used) {
        /* The order of flows has no meaning, so an entry may move; the order within a flow is kept. */
        gro_flow *f = &gro->flows[i], *last = &gro->flows[gro->used];
        memcpy(f, last, offsetof(gro_flow, iov));
        memcpy(f->iov, last->iov, (last->count + 1) * sizeof last->iov[0]);
    }
}

void gro_flush(gro_table *gro)
{
    for (uint32_t i = 0; i < gro->used; i++)
        write_flow(gro, &gro->flows[i]);
    gro->used = 0;
}

/* Find the headers. Returns false unless this is TCP or UDP in a form that can be coalesced. */
static bool parse_frame(parsed_frame *p, uint8_t *frame, uint32_t size)
{
    memset(p, 0, sizeof *p);
    p->frame = frame, p->size = size, p->l3 = ETHERNET;
    uint16_t type = size >= ETHERNET ? get16(frame + 12) : 0;
    const uint8_t *ip = frame + ETHERNET;
    uint8_t protocol;
    uint32_t total;
    if (type == 0x0800 && size >= ETHERNET + 20 && ip[0] == 0x45) {
        protocol = ip[9];
        total = get16(ip + 2);
        p->l4 = p->l3 + 20;
        p->id = get16(ip + 4);
        if (get16(ip + 6) & 0xbfff)
            return false;
    } else if (type == 0x86dd && size >= ETHERNET + 40 && ip[0] >> 4 == 6) {
        protocol = ip[6];
        total = 40u + get16(ip + 4);
        p->l4 = p->l3 + 40;
        p->v6 = true;
    } else {
        return false;
    }
    p->udp = protocol == 17;
    if ((!p->udp && protocol != 6) || size < p->l4 + (p->udp ? 8u : 20u))
        return false;
    const uint8_t *l4 = frame + p->l4;
    p->header = p->l4 + (p->udp ? 8u : (l4[12] >> 4) * 4u);
    p->hash = get32(l4) * 2654435761u ^ get32(ip + (p->v6 ? 20 : 12)) ^ get32(ip + (p->v6 ? 36 : 16)) * 40503u;
    p->mergeable = size == p->l3 + total && p->header >= p->l4 + (p->udp ? 8u : 20u) && p->header < size;
    p->payload = p->mergeable ? size - p->header : 0;
    return true;
}

/* Whether the frame's own flags and checksums allow coalescing. */
static bool can_coalesce(const gro_table *gro, const parsed_frame *p)
{
    const uint8_t *ip = p->frame + p->l3, *l4 = p->frame + p->l4;
    if (!p->mergeable)
        return false;
    if (p->udp) {
        if (!gro->core->udp_gro || get16(l4 + 4) != p->size - p->l4 || (l4[6] | l4[7]) == 0)
            return false;
    } else if (!(l4[13] & ACK) || (l4[13] & ~(ACK | PSH | FIN | ECE)) || (l4[12] & 0x0f)) {
        return false;
    }
    if (!p->v6 && csum_fold(csum_partial(0, ip, 20)) != 0xffff)
        return false;
    return 0xffff == csum_fold(
        csum_partial(csum_pseudo_header(ip, p->v6, p->udp ? 17 : 6, p->size - p->l4), l4, p->size - p->l4));
}

static bool is_same_flow(const gro_flow *f, const parsed_frame *p)
{
    if (f->hash != p->hash || f->v6 != p->v6 || f->udp != p->udp || memcmp(f->frame, p->frame, ETHERNET))
        return false;
    uint32_t addresses = p->v6 ? 8 : 12, length = p->v6 ? 32 : 8;
    return memcmp(f->frame + f->l3 + addresses, p->frame + p->l3 + addresses, length) == 0
        && memcmp(f->frame + f->l4, p->frame + p->l4, 4) == 0;
}

static bool continues_flow(gro_flow *f, const parsed_frame *p)
{
    const uint8_t *ip = p->frame + p->l3, *first_ip = f->frame + f->l3;
    const uint8_t *l4 = p->frame + p->l4, *first_l4 = f->frame + f->l4;
    if (f->closed || f->count == GRO_MAX_SEGMENTS || f->header != p->header || p->payload > f->gso_size
        || f->total + p->payload - f->l3 > 65535)
        return false;
    if (p->v6) {
        if (memcmp(ip, first_ip, 4) || ip[7] != first_ip[7])
            return false;
    } else {
        uint16_t step = (uint16_t)(p->id - f->first_id);
        bool constant = step == 0 && (ip[6] & 0x40);
        if (ip[1] != first_ip[1] || memcmp(ip + 6, first_ip + 6, 3) || !(step == f->count || constant)
            || (f->count > 1 && f->id_step != (constant ? 0 : 1)))
            return false;
        f->id_step = constant ? 0 : 1;
    }
    if (p->udp)
        return true;
    /* Compare acknowledgement, data offset, flags except PSH and FIN, window, and options. */
    return p->sequence == f->next_sequence && memcmp(l4 + 8, first_l4 + 8, 5) == 0
        && ((l4[13] ^ first_l4[13]) & ~(PSH | FIN)) == 0 && memcmp(l4 + 14, first_l4 + 14, 2) == 0
        && memcmp(l4 + 18, first_l4 + 18, p->header - p->l4 - 18) == 0;
}

static void append_frame(gro_flow *f, const parsed_frame *p)
{
    const uint8_t *l4 = p->frame + p->l4;
    if (f->count == 0) {
        f->frame = p->frame, f->size = f->total = p->size, f->header = p->header, f->l3 = p->l3, f->l4 = p->l4;
        f->hash = p->hash, f->v6 = p->v6, f->udp = p->udp, f->gso_size = p->payload, f->first_id = p->id;
        f->id_step = -1;
        f->closed = false;
        f->last_flags = 0;
        f->iov[1] = (struct iovec){p->frame, p->size};
    } else {
        f->total += p->payload;
        f->iov[f->count + 1] = (struct iovec){p->frame + p->header, p->payload};
    }
    f->count++;
    f->next_sequence = p->sequence + p->payload;
    if (p->payload < f->gso_size)
        f->closed = true;
    if (!p->udp) {
        f->last_flags = l4[13] & (PSH | FIN);
        if (f->last_flags)
            f->closed = true;
    }
}

void gro_deliver(gro_table *gro, uint8_t *frame, uint32_t size)
{
    parsed_frame p;
    if (!parse_frame(&p, frame, size)) {
        /* An unknown kind of frame, such as a fragment, must not overtake the held ones. */
        if (size >= ETHERNET && gro->used && (get16(frame + 12) == 0x0800 || get16(frame + 12) == 0x86dd))
            gro_flush(gro);
        write_single_frame(gro, frame, size);
        return;
    }
    bool coalesce = can_coalesce(gro, &p);
    if (!p.udp)
        p.sequence = get32(frame + p.l4 + 4);
    for (uint32_t i = 0; i < gro->used; i++) {
        gro_flow *f = &gro->flows[i];
        if (!is_same_flow(f, &p))
            continue;
        if (coalesce && continues_flow(f, &p)) {
            append_frame(f, &p);
            return;
        }
        write_flow(gro, f);
        remove_flow(gro, i);
        break;
    }
    if (!coalesce) {
        write_single_frame(gro, frame, size);
        return;
    }
    if (gro->used == GRO_FLOWS) {
        write_flow(gro, &gro->flows[0]);
        remove_flow(gro, 0);
    }
    gro_flow *f = &gro->flows[gro->used++];
    f->count = 0;
    append_frame(f, &p);
}
