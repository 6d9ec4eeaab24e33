/* Software GSO: splits the large frames that the TAP hands over into segments, and fills in offloaded checksums.
 *
 * Each segment gets the common header with its own lengths, identification, sequence number, flags and checksums, and
 * its part of the payload. Source: virtio 1.2, §5.1.6.2; RFC 9293; RFC 768.
 */
#include "core.h"

static bool find_ip_header(gso_frame *gso)
{
    uint32_t at = 12;
    for (int tags = 0; tags < 2 && gso->size >= at + 2; tags++) {
        uint16_t type = get16(gso->frame + at);
        if (type != 0x8100 && type != 0x88a8)
            break;
        at += 4;
    }
    gso->l3 = at + 2;
    return gso->size >= gso->l3 + (gso->v6 ? 40u : 20u) && get16(gso->frame + at) == (gso->v6 ? 0x86dd : 0x0800);
}

static bool parse_segments(gso_frame *gso, const vnet_header *head)
{
    uint8_t type = (uint8_t)(head->gso_type & ~VNET_ECN);
    gso->l4 = head->csum_start;
    gso->gso_size = head->gso_size;
    if (!(head->flags & VNET_NEEDS_CSUM) || gso->gso_size == 0 || gso->size < ETHERNET)
        return false;
    gso->udp = type == VNET_UDP;
    gso->v6 = type == VNET_TCP6 || (gso->udp && gso->size > 12 && !find_ip_header(gso));
    if (type != VNET_TCP4 && type != VNET_TCP6 && type != VNET_UDP)
        return false;
    if (!find_ip_header(gso) || gso->l4 < gso->l3 + (gso->v6 ? 40u : 20u)
        || gso->l4 + (gso->udp ? 8u : 20u) > gso->size)
        return false;
    gso->header = gso->l4 + (gso->udp ? 8u : (gso->frame[gso->l4 + 12] >> 4) * 4u);
    if (gso->header < gso->l4 + (gso->udp ? 8u : 20u) || gso->header >= gso->size)
        return false;
    /* Refuse an IPv4 header whose length does not match: its checksum would be wrong. */
    if (!gso->v6 && gso->l3 + (gso->frame[gso->l3] & 0x0fu) * 4 != gso->l4)
        return false;
    gso->count = (gso->size - gso->header + gso->gso_size - 1) / gso->gso_size;
    return true;
}

bool gso_parse(gso_frame *gso, const vnet_header *head, uint8_t *frame, uint32_t size)
{
    memset(gso, 0, sizeof *gso);
    gso->frame = frame;
    gso->size = size;
    gso->count = 1;
    if ((head->gso_type & ~VNET_ECN) != VNET_NONE)
        return parse_segments(gso, head);
    if (head->flags & VNET_NEEDS_CSUM) {
        uint32_t start = head->csum_start, field = start + head->csum_offset;
        if (field + 2 > size || start >= size)
            return false;
        uint16_t checksum = (uint16_t)~csum_fold(csum_partial(0, frame + start, size - start));
        if (checksum == 0)
            checksum = 0xffff;
        memcpy(frame + field, &checksum, 2);
    }
    return true;
}

uint32_t gso_segment_size(const gso_frame *gso, uint32_t segment)
{
    if (gso->header == 0)
        return gso->size;
    uint32_t payload = gso->size - gso->header, offset = segment * gso->gso_size;
    return gso->header + (payload - offset < gso->gso_size ? payload - offset : gso->gso_size);
}

void gso_write_segment(const gso_frame *gso, uint32_t segment, uint8_t *to)
{
    if (gso->header == 0) {
        memcpy(to, gso->frame, gso->size);
        return;
    }
    uint32_t offset = segment * gso->gso_size, size = gso_segment_size(gso, segment), payload = size - gso->header;
    bool last = segment + 1 == gso->count;
    uint8_t *ip = to + gso->l3, *l4 = to + gso->l4;
    memcpy(to, gso->frame, gso->header);
    uint64_t total = csum_copy(0, to + gso->header, gso->frame + gso->header + offset, payload);
    if (gso->v6) {
        put16(ip + 4, size - gso->l3 - 40);
    } else {
        put16(ip + 2, size - gso->l3);
        put16(ip + 4, (uint16_t)(get16(ip + 4) + segment));
        memset(ip + 10, 0, 2);
        uint16_t checksum = (uint16_t)~csum_fold(csum_partial(0, ip, gso->l4 - gso->l3));
        memcpy(ip + 10, &checksum, 2);
    }
    uint8_t *field = l4 + (gso->udp ? 6 : 16);
    if (gso->udp) {
        put16(l4 + 4, 8 + payload);
    } else {
        put32(l4 + 4, get32(l4 + 4) + offset);
        if (!last)
            l4[13] &= (uint8_t)~(FIN | PSH);
        if (segment)
            l4[13] &= (uint8_t)~CWR;
    }
    memset(field, 0, 2);
    total += csum_pseudo_header(ip, gso->v6, gso->udp ? 17 : 6, size - gso->l4);
    uint16_t checksum = (uint16_t)~csum_fold(csum_partial(total, l4, gso->header - gso->l4));
    if (checksum == 0 && gso->udp)
        checksum = 0xffff;
    memcpy(field, &checksum, 2);
}
