/* The ECN field at both ends of the tunnel (RFC 6040); sleeve/ecn.py does the same.
 *
 * The outer field is an option of the socket. As a control message, IP_TOS would replace the datagram's priority, by
 * which the firewall knows the router. Source: docs/protocol/extensions.md, "ECN".
 */
#include <net/ethernet.h>

#include "core.h"

/* The byte that has the field in both IP versions, and the field's position in that of IPv6. */
#define FIELD_AT (ETHERNET + 1)
#define IPV6_SHIFT 4
#define CHECKSUM_AT (ETHERNET + 10)
/* The size of an ECN test is this plus its outer field. */
#define TEST_BASE (ETHERNET + 10)

int ecn_read(const uint8_t *frame, uint32_t size)
{
    if (size >= ETHERNET + 20 && get16(frame + 12) == ETH_P_IP)
        return frame[FIELD_AT] & ECN_MASK;
    if (size >= ETHERNET + 40 && get16(frame + 12) == ETH_P_IPV6)
        return frame[FIELD_AT] >> IPV6_SHIFT & ECN_MASK;
    return NOT_ECT;
}

int ecn_read_test(const uint8_t *frame, uint32_t size)
{
    static const uint8_t zeros[TEST_BASE + CE];
    bool is_test = size > TEST_BASE && size <= sizeof zeros && memcmp(frame, zeros, size) == 0;
    return is_test ? (int)(size - TEST_BASE) : NOT_ECT;
}

bool ecn_apply_mark(uint8_t *frame, uint32_t size, int mark)
{
    int inner = ecn_read(frame, size);
    if (inner == NOT_ECT)
        return mark != CE || ecn_read_test(frame, size) != NOT_ECT;
    if (inner == mark || inner == CE)
        return true;
    if (get16(frame + 12) == ETH_P_IPV6) {
        frame[FIELD_AT] ^= (uint8_t)((inner ^ mark) << IPV6_SHIFT);
    } else {
        frame[FIELD_AT] ^= (uint8_t)(inner ^ mark);
        /* An incremental update (RFC 1624) leaves a wrong checksum wrong. */
        put16(frame + CHECKSUM_AT, (uint32_t)(get16(frame + CHECKSUM_AT) + 0xffff + inner - mark) % 0xffff);
    }
    return true;
}

void core_lock_socket(core *c, int v6, int df, int ecn)
{
    udp_socket *udp = &c->udp[v6][df];
    pthread_rwlock_rdlock(&udp->lock);
    if (udp->ecn == ecn)
        return;
    pthread_rwlock_unlock(&udp->lock);
    pthread_rwlock_wrlock(&udp->lock);
    setsockopt(udp->fd, v6 ? IPPROTO_IPV6 : IPPROTO_IP, v6 ? IPV6_TCLASS : IP_TOS, &ecn, sizeof ecn);
    /* Setting IP_TOS resets the priority. */
    setsockopt(udp->fd, SOL_SOCKET, SO_PRIORITY, &udp->priority, sizeof udp->priority);
    udp->ecn = ecn;
}

void core_unlock_socket(core *c, int v6, int df) { pthread_rwlock_unlock(&c->udp[v6][df].lock); }
