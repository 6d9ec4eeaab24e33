/* The receive path, from UDP to the TAP (stages: core.h); read it from `rx_step` upwards.
 * Source: docs/protocol/sleeve.md, "Datagram" and "Forwarding".
 */
#include <arpa/inet.h>
#include <errno.h>
#include <net/ethernet.h>
#include <netinet/icmp6.h>
#include <poll.h>
#include <stdlib.h>

#include "core.h"

#define BATCH_MESSAGES 16
#define MESSAGE_BYTES 65536
#define PLAINTEXT_BYTES (4u << 20)
/* For the size of GRO's segments, and the traffic class. */
#define CONTROL_BYTES (2 * CMSG_SPACE(sizeof(int)))
/* The minimum time between two reports about one session's bad datagrams. */
#define REPORT_INTERVAL_NS UINT64_C(60000000000)
/* The most probes of one session that are answered in a second; mesh/base/probing.py has the same. */
#define MAX_REPLIES 50

struct rx {
    core *core;
    outbox out;
    gro_table gro_table;
    uint64_t now;
    /* The outer ECN field of the message being handled. GRO coalesces only datagrams with the same one. */
    int ecn;
    uint32_t plain_used;
    uint8_t *plain, *buffers;
    struct mmsghdr messages[BATCH_MESSAGES];
    struct iovec iov[BATCH_MESSAGES];
    struct sockaddr_storage senders[BATCH_MESSAGES];
    char controls[BATCH_MESSAGES][CONTROL_BYTES] __attribute__((aligned(8)));
};

rx *rx_new(core *c)
{
    rx *r = calloc(1, sizeof *r);
    if (r == NULL)
        return NULL;
    r->core = r->gro_table.core = c;
    r->plain = malloc(PLAINTEXT_BYTES);
    r->buffers = malloc((size_t)BATCH_MESSAGES * MESSAGE_BYTES);
    if (!outbox_init(&r->out, c, 1, &c->rings[EVENTS_RX]) || r->plain == NULL || r->buffers == NULL) {
        rx_free(r);
        return NULL;
    }
    return r;
}

void rx_free(rx *r)
{
    if (r == NULL)
        return;
    outbox_free(&r->out);
    free(r->plain);
    free(r->buffers);
    free(r);
}

void rx_forget(rx *r, session *s) { outbox_forget(&r->out, s); }

static void fill_sender(record *entry, const struct sockaddr_storage *from)
{
    const struct sockaddr_in *ipv4 = (const struct sockaddr_in *)from;
    const struct sockaddr_in6 *ipv6 = (const struct sockaddr_in6 *)from;
    entry->family = from->ss_family;
    if (from->ss_family == AF_INET6) {
        entry->port = ntohs(ipv6->sin6_port);
        entry->scope = ipv6->sin6_scope_id;
        memcpy(entry->address, &ipv6->sin6_addr, 16);
    } else {
        entry->port = ntohs(ipv4->sin_port);
        memcpy(entry->address, &ipv4->sin_addr, 4);
    }
}

static void report_bad_datagram(
    rx *r, session *s, const struct sockaddr_storage *from, uint32_t error, uint32_t value, uint32_t detail)
{
    int counter = error == NOT_FROM_PEER ? FOREIGN_ADDRESS : MALFORMED;
    uint64_t number = __atomic_add_fetch(&s->counts[counter], 1, __ATOMIC_RELAXED);
    /* Rate-limit the reports, so that forged datagrams fill neither the ring nor the log. */
    if ((number != 1 && number != 10 && number != 100 && number % 1000)
        || (s->reported_at && r->now - s->reported_at < REPORT_INTERVAL_NS))
        return;
    record *entry = ring_reserve(&r->core->rings[EVENTS_RX], BAD_DATAGRAM, 0);
    if (entry == NULL)
        return;
    s->reported_at = r->now;
    entry->serial = s->serial;
    entry->number = number;
    entry->source = error;
    entry->value = value;
    entry->detail = detail;
    fill_sender(entry, from);
    ring_publish(&r->core->rings[EVENTS_RX]);
}

/* Pass a special frame, or a frame that the table does not cover, to Python. Returns false if the ring is full. */
static bool upcall_frame(rx *r, uint32_t kind, session *s, const struct sockaddr_storage *from, uint64_t source,
                         uint64_t destination, const uint8_t *frame, uint32_t size)
{
    ring *into = &r->core->rings[kind == SPECIAL ? EVENTS_RX : FRAMES_RX];
    record *entry = ring_reserve(into, kind, size);
    counter_add(r->core->counts, entry ? CORE_TO_PYTHON : CORE_NOT_TO_PYTHON, 1);
    if (entry == NULL)
        return false;
    entry->serial = s->serial;
    entry->source = source;
    entry->destination = destination;
    fill_sender(entry, from);
    memcpy(ring_frame(entry), frame, size);
    ring_publish(into);
    return true;
}

/* Whether all next hops of a flood can take the frame without Python. */
static bool can_flood(const peer_row *row, const uint8_t *frame, uint32_t size)
{
    if (!row->flooding)
        return false;
    for (uint32_t i = 0; i < row->flood_count; i++)
        if (!row->flood[i]->has_remote || choose_send_path(row->flood[i], frame, size, size) < 0)
            return false;
    return true;
}

/* Whether a frame to a group is one that Python has to remember (mesh/overlay/mac.py). */
static bool is_announcement(const uint8_t *frame, uint32_t size)
{
    uint32_t ethertype = get16(frame + 2 * NAME_SIZE);
    if (ethertype == ETH_P_IPV6)
        return size > 54 && frame[20] == IPPROTO_ICMPV6 && frame[54] == ND_NEIGHBOR_ADVERT;
    return ethertype == ETH_P_RARP || (ethertype == ETH_P_ARP && size >= 42 && get32(frame + 28) == get32(frame + 38));
}

/* Whether a guest's frame is a plain packet from its own addresses. mesh/overlay/guests.py judges all others. */
static bool is_plain_guest_frame(const session *s, uint64_t source, const uint8_t *frame, uint32_t size)
{
    const uint8_t *ip = frame + ETHERNET;
    if (size < ETHERNET + 20 || source != s->peer || get48(frame + NAME_SIZE) != s->peer)
        return false;
    if (get16(frame + 2 * NAME_SIZE) == ETH_P_IP)
        return s->has_guest_ipv4 && memcmp(ip + 12, s->guest_ipv4, 4) == 0;
    return get16(frame + 2 * NAME_SIZE) == ETH_P_IPV6 && size >= ETHERNET + 40 && s->has_guest_ipv6
        && (ip[6] == IPPROTO_TCP || ip[6] == IPPROTO_UDP) && memcmp(ip + 8, s->guest_ipv6, 16) == 0;
}

/* Forward one frame that arrived on a session. Returns false if Python must decide. */
static bool forward_frame(
    rx *r, const session *ingress, uint64_t source, uint64_t destination, uint8_t *frame, uint32_t size)
{
    core *c = r->core;
    peer_row *from = peer_find(c, source), *to = peer_find(c, destination);
    if (size < ETHERNET || source == c->ourself || from == NULL || to == NULL || !from->known || !to->known)
        return false;
    if (ingress->is_guest && !is_plain_guest_frame(ingress, source, frame, size))
        return false;
    /* Reverse path forwarding (RPF): with a single way in for each source, no frame can loop or multiply. Unicast
     * that ends here is exempt unless it was flooded; the mark is an unknown destination, which went to Python above. */
    bool exempt = ingress->marks_floods && destination == c->ourself && !(frame[0] & 1);
    bool held_down = (frame[0] & 1) && r->now < from->hold_down_until;
    if ((ingress->peer != from->upstream && !exempt) || held_down) {
        counter_add(c->counts, frame[0] & 1 ? DUPLICATE_FLOOD : REVERSE_PATH, 1);
        return true;
    }
    if (size > c->bridge_mtu + ETHERNET)
        return false;
    if (destination != c->ourself) {
        session *hop = to->hop;
        int df = hop && hop->has_remote ? choose_send_path(hop, frame, size, size) : -1;
        if (df < 0)
            return false;
        uint8_t *buffer = outbox_reserve(&r->out, hop, source, destination, frame, size, df);
        if (buffer)
            memcpy(buffer, frame, size);
        counter_add(c->counts, CORE_RELAYED, 1);
        return true;
    }
    mac_row *sender = mac_find(c, frame + NAME_SIZE);
    if (c->tap < 0 || sender == NULL || sender->owner != source || (frame[NAME_SIZE] & 1))
        return false;
    if (frame[0] & 1) {
        if (is_announcement(frame, size) || !can_flood(from, frame, size))
            return false;
        for (uint32_t i = 0; i < from->flood_count; i++) {
            session *hop = from->flood[i];
            int df = choose_send_path(hop, frame, size, size);
            uint8_t *buffer = outbox_reserve(&r->out, hop, source, hop->peer, frame, size, df);
            if (buffer)
                memcpy(buffer, frame, size);
            counter_add(c->counts, CORE_FLOODED, 1);
        }
    } else {
        mac_row *target = mac_find(c, frame);
        if (target == NULL || target->owner != c->ourself)
            return false;
    }
    __atomic_store_n(&sender->last_seen, r->now, __ATOMIC_RELAXED);
    gro_deliver(&r->gro_table, frame, size);
    counter_add(c->counts, CORE_INJECTED, 1);
    return true;
}

/* Whether a datagram comes from the peer's known address. */
static bool is_from_peer(const session *s, const struct sockaddr_storage *from)
{
    const struct sockaddr_in *from4 = (const void *)from, *peer4 = (const void *)&s->remote;
    const struct sockaddr_in6 *from6 = (const void *)from, *peer6 = (const void *)&s->remote;
    if (!s->has_remote || from->ss_family != s->remote.ss_family)
        return false;
    if (s->v6)
        return from6->sin6_port == peer6->sin6_port && memcmp(&from6->sin6_addr, &peer6->sin6_addr, 16) == 0
            && (from6->sin6_scope_id == peer6->sin6_scope_id || peer6->sin6_scope_id == 0);
    return from4->sin_port == peer4->sin_port && from4->sin_addr.s_addr == peer4->sin_addr.s_addr;
}

/* Whether this is a heartbeat of the session's connection, which may come from a new address of the peer. */
static bool is_heartbeat(const core *c, const session *s, const uint8_t *body, uint32_t size)
{
    const uint8_t *uid = body + FRAME_HEADER + ETHERNET;
    return size == FRAME_HEADER + HEARTBEAT_SIZE && get48(body) == s->peer && get48(body + NAME_SIZE) == c->ourself
        && get16(body + 2 * NAME_SIZE) == HEARTBEAT_SIZE && is_special(body + FRAME_HEADER, HEARTBEAT_SIZE)
        && get48(uid) == s->uid >> 16 && get16(uid + NAME_SIZE) == (s->uid & 0xffff);
}

/* Count a probe or a keep-alive. Returns false if the session has had too many in this second. */
static bool take_reply(const rx *r, session *s)
{
    uint64_t second = r->now / UINT64_C(1000000000);
    if (second != s->reply_second)
        s->reply_second = second, s->replies = 0;
    if (s->replies == MAX_REPLIES)
        return false;
    s->replies++;
    return true;
}

/* Answer a probe of the session's peer. Returns false for other frames. The reply goes to the peer's known address,
 * wherever the request came from. */
static bool answer_probe(rx *r, session *s, const uint8_t *body, uint32_t length)
{
    uint8_t reply[PROBE_SIZE];
    if (length != PROBE_SIZE || body[FRAME_HEADER + ETHERNET] != PROBE_REQUEST || get48(body) != s->peer
        || get48(body + NAME_SIZE) != r->core->ourself)
        return false;
    if (take_reply(r, s)) {
        memcpy(reply, body + FRAME_HEADER, PROBE_SIZE);
        reply[ETHERNET] = PROBE_REPLY;
        outbox_send_alone(&r->out, s, r->core->ourself, s->peer, reply, PROBE_SIZE, 1);
    }
    return true;
}

/* Handle a special frame. Python gets only the first heartbeat from an address; later ones just record their time. */
static void handle_special_frame(
    rx *r, session *s, const struct sockaddr_storage *from, const uint8_t *body, uint32_t length)
{
    if (answer_probe(r, s, body, length))
        return;
    bool heartbeat = is_from_peer(s, from) && is_heartbeat(r->core, s, body, FRAME_HEADER + length);
    bool reported = heartbeat && s->heartbeat_at;
    if (!reported)
        reported = upcall_frame(r, SPECIAL, s, from, get48(body), get48(body + NAME_SIZE), body + FRAME_HEADER, length);
    if (heartbeat && reported)
        __atomic_store_n(&s->heartbeat_at, r->now, __ATOMIC_RELAXED);
}

static void handle_frames(rx *r, session *s, const struct sockaddr_storage *from, uint8_t *body, uint32_t size)
{
    uint64_t frame_count = 0;
    bool marked = s->uses_ecn && (r->ecn == ECT_1 || r->ecn == CE);
    while (size) {
        if (size < FRAME_HEADER) {
            report_bad_datagram(r, s, from, TRAILING_GARBAGE, size, 0);
            break;
        }
        uint64_t source = get48(body), destination = get48(body + NAME_SIZE);
        uint32_t length = get16(body + 2 * NAME_SIZE);
        body += FRAME_HEADER, size -= FRAME_HEADER;
        if (length > size) {
            report_bad_datagram(r, s, from, FRAME_TRUNCATED, length, size);
            break;
        }
        frame_count++;
        if (marked && !ecn_apply_mark(body, length, r->ecn)) {
            counter_add(s->counts, MARKED_NOT_ECT, 1);
        } else if (is_special(body, length) || (source == r->core->ourself && destination == source)) {
            /* A frame from us to ourselves is a looped probe. */
            handle_special_frame(r, s, from, body - FRAME_HEADER, length);
        } else {
            note_activity(&r->out, s, FRAME_RECEIVED, body, length);
            if (!forward_frame(r, s, source, destination, body, length))
                upcall_frame(r, RECEIVED, s, from, source, destination, body, length);
        }
        body += length, size -= length;
    }
    counter_add(s->counts, FRAMES_IN, frame_count);
}

/* Pass a datagram of NAT traversal to Python. Returns false if it lacks our token, which only members know. */
static bool divert_datagram(core *c, const struct sockaddr_storage *from, const uint8_t *data, uint32_t size)
{
    uint64_t token = __atomic_load_n(&c->token, __ATOMIC_RELAXED);
    if (!token || size < NAME_SIZE || get48(data) != token)
        return false;
    record *entry = ring_reserve(&c->rings[FRAMES_RX], DIVERTED, size);
    counter_add(c->counts, entry ? CORE_TO_PYTHON : CORE_NOT_TO_PYTHON, 1);
    if (entry) {
        fill_sender(entry, from);
        memcpy(ring_frame(entry), data, size);
        ring_publish(&c->rings[FRAMES_RX]);
    }
    return true;
}

/* Pass a keep-alive to Python. Returns false unless it comes from a peer's address, which alone names its session. */
static bool report_keepalive(rx *r, const struct sockaddr_storage *from, uint8_t number)
{
    session *s = r->core->sessions;
    while (s && !(s->listening && is_from_peer(s, from)))
        s = s->next;
    if (s && take_reply(r, s))
        report_event(&r->out, s, KEEPALIVE, number);
    return s != NULL;
}

static void handle_datagram(rx *r, const struct sockaddr_storage *from, uint8_t *data, uint32_t size)
{
    core *c = r->core;
    peer_row *row = size < NAME_SIZE ? NULL : peer_find(c, get48(data));
    session *s = row ? row->link : NULL;
    if (s == NULL) {
        if (size == 1 ? !report_keepalive(r, from, data[0]) : !divert_datagram(c, from, data, size))
            counter_add(c->counts, UNKNOWN_SENDER, 1);
        return;
    }
    counter_add(s->counts, DATAGRAMS_IN, 1);
    counter_add(s->counts, BYTES_IN, size);
    if (!s->encrypted) {
        /* An unencrypted datagram is trusted by its source address only. */
        if (!is_from_peer(s, from) && !is_heartbeat(c, s, data + PLAIN_HEADER, size - PLAIN_HEADER)) {
            report_bad_datagram(r, s, from, NOT_FROM_PEER, 0, 0);
            return;
        }
        handle_frames(r, s, from, data + PLAIN_HEADER, size - PLAIN_HEADER);
        return;
    }
    if (size < NAME_SIZE + 8) {
        report_bad_datagram(r, s, from, TOO_SHORT, size - NAME_SIZE, 0);
        return;
    }
    uint64_t sequence = (uint64_t)get32(data + NAME_SIZE) << 32 | get32(data + NAME_SIZE + 4);
    uint32_t overhead = s->header_size + cipher_trailer_size(s, sequence);
    if (size < overhead) {
        report_bad_datagram(r, s, from, DECRYPTION_FAILED, 0, 0);
        return;
    }
    if (r->plain_used + size > PLAINTEXT_BYTES) {
        gro_flush(&r->gro_table);
        r->plain_used = 0;
    }
    uint8_t *body = r->plain + r->plain_used;
    if (!cipher_open(s, &s->keys, sequence, data, size, body)
        && !(s->rekeying && cipher_open(s, &s->other_keys, sequence, data, size, body))) {
        report_bad_datagram(r, s, from, DECRYPTION_FAILED, 0, 0);
        return;
    }
    uint64_t flags = s->has_short_tags ? DF_BIT | SHORT_TAG_BIT : DF_BIT;
    if (!window_accept(&s->windows[sequence >> 63], sequence & ~flags)) {
        counter_add(s->counts, REPLAYED, 1);
        return;
    }
    r->plain_used += size - overhead;
    handle_frames(r, s, from, body, size - overhead);
}

static void split_gro_message(rx *r, int i)
{
    struct msghdr *message = &r->messages[i].msg_hdr;
    uint8_t *data = r->iov[i].iov_base;
    uint32_t size = r->messages[i].msg_len, segment = size;
    r->ecn = NOT_ECT;
    for (struct cmsghdr *at = CMSG_FIRSTHDR(message); at; at = CMSG_NXTHDR(message, at))
        if (at->cmsg_level == IPPROTO_UDP && at->cmsg_type == UDP_GRO) {
            int length;
            memcpy(&length, CMSG_DATA(at), sizeof length);
            if (length > 0 && (uint32_t)length < size)
                segment = (uint32_t)length;
        } else if (at->cmsg_level == IPPROTO_IP && at->cmsg_type == IP_TOS) {
            r->ecn = *CMSG_DATA(at) & ECN_MASK;
        } else if (at->cmsg_level == IPPROTO_IPV6 && at->cmsg_type == IPV6_TCLASS) {
            memcpy(&r->ecn, CMSG_DATA(at), sizeof r->ecn);
            r->ecn &= ECN_MASK;
        }
    if (size == 0)
        handle_datagram(r, &r->senders[i], data, 0);
    for (uint32_t at = 0; at < size; at += segment)
        handle_datagram(r, &r->senders[i], data + at, size - at < segment ? size - at : segment);
}

/* Receive up to `limit` messages from a socket; returns their number. */
static int receive_batch(rx *r, int fd, unsigned limit)
{
    for (unsigned i = 0; i < limit; i++) {
        r->iov[i] = (struct iovec){r->buffers + (size_t)i * MESSAGE_BYTES, MESSAGE_BYTES};
        r->messages[i].msg_hdr = (struct msghdr){
            .msg_name = &r->senders[i], .msg_namelen = sizeof r->senders[i], .msg_iov = &r->iov[i],
            .msg_iovlen = 1, .msg_control = r->controls[i], .msg_controllen = CONTROL_BYTES,
        };
    }
    int messages_read = recvmmsg(fd, r->messages, limit, MSG_DONTWAIT, NULL);
    if (messages_read < 0) {
        if (errno == EAGAIN || errno == EINTR)
            return 0;
        /* An ICMP error caused by an earlier packet. The send counted it, or the link's timeout will notice. */
        counter_add(r->core->counts, RECEIVE_ERROR, 1);
        return 1;
    }
    for (int i = 0; i < messages_read; i++)
        split_gro_message(r, i);
    gro_flush(&r->gro_table);
    r->plain_used = 0;
    return messages_read;
}

int rx_step(core *c, const struct pollfd *ready, int sockets, bool singly)
{
    rx *r = c->rx;
    int messages_read = 0;
    pthread_rwlock_rdlock(&c->lock);
    r->now = coarse_time_ns();
    for (int i = 0; i < sockets; i++)
        if (ready[i].revents)
            messages_read += receive_batch(r, ready[i].fd, singly ? 1 : BATCH_MESSAGES);
    outbox_flush(&r->out);
    pthread_rwlock_unlock(&c->lock);
    wake_python(c, &c->rings[EVENTS_RX], &c->rings[FRAMES_RX]);
    return messages_read;
}

int rx_sockets(const core *c, struct pollfd *into)
{
    int number = 0;
    for (int i = 0; i < 4; i++)
        if (c->udp[i / 2][i % 2].fd >= 0)
            into[number++] = (struct pollfd){c->udp[i / 2][i % 2].fd, POLLIN, POLLIN};
    return number;
}

int core_step_rx(core *c)
{
    struct pollfd all[4];
    return rx_step(c, all, rx_sockets(c, all), false);
}
