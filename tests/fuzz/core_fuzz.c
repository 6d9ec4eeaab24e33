/* A libFuzzer target for sleeve's C extension, with sanitizers: datagrams from a peer, and frames from the TAP.
 *
 * Each frame must come out once, unchanged, and in the order of its flow. Coalesced frames and GSO frames are compared
 * after `segment_frame`, which shares no code with the extension. Bodies are encrypted and decrypted by libsodium's
 * secretbox. The input is a sequence of operations, whose fields are drawn from the fuzzer's bytes.
 * Built and run by tests/fuzz/test_fuzz.py. Source: virtio 1.2, section 5.1.6.
 */
#include <arpa/inet.h>
#include <sodium.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "../../sleeve/core/core.h"

#define PIECES 4096
#define CHECK(what) ((what) ? (void)0 : (fprintf(stderr, "line %d: %s\n", __LINE__, #what), abort()))

typedef struct {
    uint8_t *bytes;
    uint32_t size;
    bool found, ring;
} piece;

typedef struct {
    piece pieces[PIECES];
    uint32_t used;
} pieces;

static const uint8_t LOCAL[6] = {2, 0, 0, 0, 0, 1}, REMOTE[6] = {2, 0, 0, 0, 0, 3}, UNKNOWN_MAC[6] = {2, 0, 0, 0, 0, 5},
                     ALL[6] = {255, 255, 255, 255, 255, 255};
/* The session key and the next or previous one; which of them the extension encrypts with; the stage of rekeying. */
static uint8_t keys[2][32] = {{1, 2, 3}, {4}};
static int current_key, stage;
static core *subject;
static session *link_;
static int udp, udp_df, peer_socket, tap;
static struct sockaddr_in core_address;
static uint64_t sent_numbers, seen_numbers[2];
static pieces expected, actual;
static const uint8_t *input;
static size_t left;
static bool unchecked;

static uint8_t draw(void) { return left ? (left--, *input++) : 0; }
static uint16_t draw16(void) { return (uint16_t)(draw() << 8 | draw()); }

static void add_frame(pieces *to, const uint8_t *bytes, uint32_t size, bool ring)
{
    CHECK(to->used < PIECES);
    piece *built = &to->pieces[to->used++];
    *built = (piece){malloc(size + 1), size, false, ring};
    memcpy(built->bytes, bytes, size);
}

static void clear_frames(pieces *all)
{
    while (all->used)
        free(all->pieces[--all->used].bytes);
}

/* --- the reference --- */

static uint32_t sum_words(const uint8_t *from, uint32_t size)
{
    uint32_t total = 0;
    for (uint32_t at = 0; at < size; at++)
        total += at & 1 ? from[at] : (uint32_t)from[at] << 8;
    while (total >> 16)
        total = (total & 0xffff) + (total >> 16);
    return total;
}

static void fill_checksums(uint8_t *frame, uint32_t size, bool v6, bool is_udp, uint32_t l4)
{
    uint8_t *ip = frame + 14, *field = frame + l4 + (is_udp ? 6 : 16), pseudo[40] = {0};
    if (v6) {
        put16(ip + 4, size - 54);
    } else {
        put16(ip + 2, size - 14);
        put16(ip + 10, 0);
        put16(ip + 10, 0xffff - sum_words(ip, 20));
    }
    if (is_udp)
        put16(frame + l4 + 4, size - l4);
    memcpy(pseudo, ip + (v6 ? 8 : 12), v6 ? 32 : 8);
    put32(pseudo + 32, size - l4 + (is_udp ? 17 : 6));
    put16(field, 0);
    uint32_t check = 0xffff - sum_words((uint8_t[4]){(uint8_t)(sum_words(pseudo, 36) >> 8), (uint8_t)sum_words(pseudo, 36),
                                                 (uint8_t)(sum_words(frame + l4, size - l4) >> 8),
                                                 (uint8_t)sum_words(frame + l4, size - l4)}, 4);
    put16(field, is_udp && check == 0 ? 0xffff : check);
}

/* Segment a GSO frame. */
static void segment_frame(pieces *into, const uint8_t *frame, uint32_t size, uint32_t gso, bool v6, bool is_udp, uint32_t l4)
{
    uint32_t header = l4 + (is_udp ? 8 : (frame[l4 + 12] >> 4) * 4u), number = 0;
    CHECK(header < size && gso);
    for (uint32_t at = header; at < size; at += gso, number++) {
        uint8_t built[70000];
        uint32_t length = size - at < gso ? size - at : gso;
        memcpy(built, frame, header);
        memcpy(built + header, frame + at, length);
        if (!v6)
            put16(built + 18, get16(built + 18) + number);
        if (!is_udp) {
            put32(built + l4 + 4, get32(built + l4 + 4) + at - header);
            if (at + length < size)
                built[l4 + 13] &= (uint8_t)~0x09;
            if (number)
                built[l4 + 13] &= 0x7f;
        }
        fill_checksums(built, header + length, v6, is_udp, l4);
        add_frame(into, built, header + length, false);
    }
}

/* --- generated input --- */

/* A packet without its checksums; returns its size. */
static uint32_t draw_packet(uint8_t *frame, const uint8_t *to, const uint8_t *from, bool v6, bool is_udp, uint32_t payload)
{
    uint32_t l4 = v6 ? 54 : 34, options = is_udp ? 0 : (draw() & 3) * 4u, header = l4 + (is_udp ? 8 : 20 + options);
    memset(frame, 0, header);
    memcpy(frame, to, 6);
    memcpy(frame + 6, from, 6);
    put16(frame + 12, v6 ? 0x86dd : 0x0800);
    uint8_t *ip = frame + 14, *top = frame + l4, many = draw();
    ip[0] = v6 ? 0x60 : 0x45;
    ip[v6 ? 6 : 9] = is_udp ? 17 : 6;
    ip[v6 ? 7 : 8] = 64;
    memset(ip + (v6 ? 8 : 12), 10, v6 ? 32 : 8);
    if (!v6)
        put16(ip + 4, draw16()), ip[6] = many & 1 ? 0x40 : 0;
    put16(top, 1000 + (many >> 1 & 1));
    put16(top + 2, 2000);
    if (!is_udp) {
        put32(top + 4, (uint32_t)draw() << 24);
        top[12] = (uint8_t)((20 + options) << 2);
        top[13] = many & 4 ? draw() : 0x10;
        memset(top + 20, 1, options);
    }
    for (uint32_t at = 0; at < payload; at++)
        frame[header + at] = (uint8_t)(at * 7 + many);
    return header + payload;
}

static uint32_t draw_raw_frame(uint8_t *frame, const uint8_t *to, const uint8_t *from)
{
    uint32_t size = 12 + draw();
    for (uint32_t at = 12; at < size; at++)
        frame[at] = draw();
    memcpy(frame, to, 6);
    memcpy(frame + 6, from, 6);
    return size;
}

static const uint8_t *draw_destination(const uint8_t *likely)
{
    uint8_t which = draw();
    return which < 200 ? likely : which < 230 ? ALL : UNKNOWN_MAC;
}

/* --- AEGIS, if FUZZ_AEGIS is set --- */

/* The system's libsodium may lack the cipher. These stand-ins read and write the same bytes, but only authenticate. */
static int append_tag(
    uint8_t *sealed, unsigned long long *sealed_size, const uint8_t *plain, unsigned long long size,
    const uint8_t *associated, unsigned long long associated_size, const uint8_t *unused, const uint8_t *nonce,
    const uint8_t *key)
{
    memmove(sealed, plain, size);
    return crypto_generichash_blake2b_salt_personal(sealed + size, AEGIS_TRAILER, sealed, size, key, 32, nonce, NULL);
}

static int verify_tag(
    uint8_t *plain, unsigned long long *plain_size, uint8_t *unused, const uint8_t *sealed, unsigned long long size,
    const uint8_t *associated, unsigned long long associated_size, const uint8_t *nonce, const uint8_t *key)
{
    uint8_t tag[AEGIS_TRAILER];
    size -= sizeof tag;
    crypto_generichash_blake2b_salt_personal(tag, sizeof tag, sealed, size, key, 32, nonce, NULL);
    memcpy(plain, sealed, size);
    return memcmp(tag, sealed + size, sizeof tag);
}

static session make_aegis_peer(const uint8_t *key)
{
    session peer = {.aegis = true, .header_size = AEGIS_HEADER, .trailer_size = AEGIS_TRAILER};
    peer.keys = cipher_keys(&peer, key);
    return peer;
}

/* --- the receive path --- */

static void send_body(const uint8_t *body, uint32_t size)
{
    static uint8_t datagram[70000];
    uint8_t nonce[24] = {0};
    uint64_t number = sent_numbers++ | DF_BIT;
    put48(datagram, 2);
    for (int i = 0; i < 8; i++)
        nonce[16 + i] = datagram[6 + i] = (uint8_t)(number >> (56 - 8 * i));
    const uint8_t *key = keys[stage ? draw() & 1 : current_key];
    if (link_->aegis) {
        session peer = make_aegis_peer(key);
        memcpy(datagram + AEGIS_HEADER, body, size);
        size += AEGIS_HEADER + AEGIS_TRAILER;
        cipher_seal(&peer, number, datagram, size);
    } else {
        crypto_secretbox_easy(datagram + 14, body, size, nonce, key);
        size += SEALED_HEADER;
    }
    uint8_t corruption = draw();
    bool corrupted = corruption > 240;
    if (corrupted)
        datagram[6 + draw16() % (size - 6)] ^= (uint8_t)(corruption - 239);
    sendto(peer_socket, datagram, size, 0, (struct sockaddr *)&core_address, sizeof core_address);
    if (corrupted)
        clear_frames(&expected);
}

/* Send frames of one flow, some of them corrupted, in one datagram. */
static void receive_frames(void)
{
    static uint8_t body[70000], frame[70000];
    uint8_t kind = draw();
    uint32_t size = 0, number = 1 + (kind >> 4), payload = draw16() % 1500;
    const uint8_t *to = draw_destination(LOCAL);
    for (uint32_t i = 0; i < number && size < 40000; i++) {
        uint32_t length;
        if (kind & 4) {
            length = draw_raw_frame(frame, to, REMOTE);
        } else {
            bool v6 = kind & 1, is_udp = kind & 2;
            const uint8_t *again = input;
            size_t again_left = left;
            uint8_t mutation = draw();
            length = draw_packet(frame, to, REMOTE, v6, is_udp, mutation & 1 ? draw16() % 1500 : payload);
            uint32_t l4 = v6 ? 54 : 34;
            if (!is_udp)
                put32(frame + l4 + 4, i * payload);
            if (!v6)
                put16(frame + 18, i);
            if (mutation & 2)
                frame[14 + draw() % (length - 14)] ^= draw();
            fill_checksums(frame, length, v6, is_udp, l4);
            if (mutation & 4)
                frame[14 + draw() % (length - 14)] ^= draw();
            if (kind & 8 && (mutation & 1) == 0)
                input = again, left = again_left;
        }
        put48(body + size, 2);
        put48(body + size + 6, 1);
        put16(body + size + 12, length);
        memcpy(body + size + 14, frame, length);
        size += 14 + length;
        add_frame(&expected, frame, length, false);
    }
    send_body(body, size);
    while (core_step_rx(subject) > 0)
        ;
}

/* Send a datagram with the name of an unencrypted peer, but from another address: it must be dropped. */
static void receive_forged(void)
{
    static uint8_t built[512];
    uint32_t size = NAME_SIZE + draw(), at = NAME_SIZE;
    put48(built, 3);
    for (; at < size; at++)
        built[at] = draw();
    if (draw() & 1 && size >= NAME_SIZE + FRAME_HEADER) {
        put48(built + 6, 3);
        put48(built + 12, 1);
        put16(built + 18, size - NAME_SIZE - FRAME_HEADER);
    }
    sendto(peer_socket, built, size, 0, (struct sockaddr *)&core_address, sizeof core_address);
    while (core_step_rx(subject) > 0)
        ;
}

/* One step of rekeying: accept the next key too, encrypt with it, or forget the previous one. */
static void step_rekeying(void)
{
    if (stage == 0) {
        keys[!current_key][draw() % 32]++;
        session_new_key(subject, link_, keys[!current_key]);
    } else if (stage == 1) {
        current_key = !current_key;
        session_use_key(subject, link_);
    } else {
        session_forget_key(subject, link_);
    }
    stage = (stage + 1) % 3;
}

/* --- the send path --- */

static void capture_frame(void)
{
    static uint8_t buffer[70000];
    uint8_t *frame = buffer + sizeof(vnet_header), kind = draw();
    vnet_header head = {0};
    const uint8_t *to = draw_destination(REMOTE);
    uint32_t size;
    if (kind & 8) {
        size = draw_raw_frame(frame, to, LOCAL);
        add_frame(&expected, frame, size, false);
    } else if (kind & 16) {
        /* A header that no kernel writes. Its output is not compared. */
        size = draw_raw_frame(frame, to, LOCAL);
        for (uint32_t at = 0; at < sizeof head; at++)
            ((uint8_t *)&head)[at] = draw();
    } else {
        bool v6 = kind & 1, is_udp = kind & 2;
        uint32_t gso = kind & 4 ? 1 + draw16() % 2000 : 0, l4 = v6 ? 54 : 34, payload = 1 + draw16() % 30000;
        if (gso == 0)
            payload %= 1500;
        else if (payload / gso > 60)
            payload = 60 * gso;
        size = draw_packet(frame, to, LOCAL, v6, is_udp, payload);
        uint32_t header = size - payload;
        head = (vnet_header){.flags = VNET_NEEDS_CSUM, .csum_start = (uint16_t)l4, .csum_offset = is_udp ? 6 : 16};
        if (gso) {
            head.gso_type = is_udp ? VNET_UDP : v6 ? VNET_TCP6 : VNET_TCP4;
            head.gso_size = (uint16_t)gso;
            head.header = (uint16_t)header;
            fill_checksums(frame, size, v6, is_udp, l4);
            segment_frame(&expected, frame, size, gso, v6, is_udp, l4);
        } else {
            fill_checksums(frame, size, v6, is_udp, l4);
            add_frame(&expected, frame, size, false);
            uint8_t pseudo[36] = {0};
            memcpy(pseudo, frame + 14 + (v6 ? 8 : 12), v6 ? 32 : 8);
            put32(pseudo + 32, size - l4 + (is_udp ? 17 : 6));
            put16(frame + l4 + head.csum_offset, sum_words(pseudo, 36));
        }
    }
    memcpy(buffer, &head, sizeof head);
    CHECK(write(tap, buffer, sizeof head + size) > 0);
    while (core_step_tx(subject) > 0)
        ;
    unchecked = (kind & 24) == 16;
}

/* --- output --- */

static void from_tap(void)
{
    static uint8_t buffer[70000];
    for (ssize_t size; (size = recv(tap, buffer, sizeof buffer, MSG_DONTWAIT)) > 0;) {
        vnet_header head;
        uint8_t *frame = buffer + sizeof head;
        memcpy(&head, buffer, sizeof head);
        size -= (ssize_t)sizeof head;
        if (head.gso_type == VNET_NONE) {
            CHECK(head.flags == 0);
            add_frame(&actual, frame, (uint32_t)size, false);
        } else {
            bool v6 = get16(frame + 12) == 0x86dd;
            CHECK(head.csum_start == (v6 ? 54 : 34) && head.flags == VNET_NEEDS_CSUM);
            CHECK(head.gso_type == (head.csum_offset == 6 ? VNET_UDP : v6 ? VNET_TCP6 : VNET_TCP4));
            segment_frame(&actual, frame, (uint32_t)size, head.gso_size, v6, head.csum_offset == 6, head.csum_start);
        }
    }
}

static void from_udp(void)
{
    static uint8_t datagram[70000], body[70000];
    for (ssize_t size; (size = recv(peer_socket, datagram, sizeof datagram, MSG_DONTWAIT)) > 0;) {
        uint8_t nonce[24] = {0x80};
        uint64_t number = (uint64_t)get32(datagram + 6) << 32 | get32(datagram + 10);
        CHECK(size >= SEALED_HEADER && get48(datagram) == 1);
        CHECK((number & ~DF_BIT) == seen_numbers[number >> 63]++);
        memcpy(nonce + 16, datagram + 6, 8);
        if (link_->aegis) {
            session peer = make_aegis_peer(keys[current_key]);
            CHECK(cipher_open(&peer, &peer.keys, number, datagram, (uint32_t)size, body));
        } else {
            CHECK(crypto_secretbox_open_easy(body, datagram + 14, (size_t)size - 14, nonce, keys[current_key]) == 0);
        }
        uint32_t at = 0, end = (uint32_t)size - link_->header_size - link_->trailer_size;
        while (at < end) {
            CHECK(end - at >= FRAME_HEADER && get48(body + at) == 1 && get48(body + at + 6) == 2);
            uint32_t length = get16(body + at + 12);
            CHECK(length <= end - at - FRAME_HEADER);
            add_frame(&actual, body + at + FRAME_HEADER, length, false);
            at += FRAME_HEADER + length;
        }
    }
}

static void from_rings(void)
{
    for (int i = 0; i < RINGS; i++)
        for (record *next; (next = ring_next(subject, i)); ring_done(subject, i))
            if (next->kind == CAPTURED || next->kind == RECEIVED || next->kind == SPECIAL)
                add_frame(&actual, ring_frame(next), next->length, true);
}

static bool is_same_flow(const piece *one, const piece *other)
{
    bool v6 = one->size > 14 && one->bytes[12] == 0x86;
    uint32_t from = v6 ? 22 : 26, to = v6 ? 58 : 38, protocol = v6 ? 20 : 23;
    if (one->size < to || other->size < to)
        return one->size < to && other->size < to;
    if (one->bytes[protocol] != other->bytes[protocol])
        return false;
    return memcmp(one->bytes, other->bytes, 14) == 0 && memcmp(one->bytes + from, other->bytes + from, to - from) == 0;
}

static bool equal(const piece *one, const piece *other)
{
    return one->size == other->size && memcmp(one->bytes, other->bytes, one->size) == 0;
}

static void compare(void)
{
    from_tap();
    from_udp();
    from_rings();
    for (int ring = 1; ring >= 0 && !unchecked; ring--)
        for (uint32_t i = 0; i < actual.used; i++) {
            piece *output = &actual.pieces[i];
            if (output->ring != (ring == 1))
                continue;
            uint32_t at = 0;
            while (at < expected.used && (expected.pieces[at].found
                                        || !(ring ? equal(output, &expected.pieces[at]) : is_same_flow(output, &expected.pieces[at]))))
                at++;
            CHECK(at < expected.used);
            CHECK(equal(output, &expected.pieces[at]));
            expected.pieces[at].found = true;
        }
    for (uint32_t at = 0; at < expected.used; at++)
        CHECK(expected.pieces[at].found);
    unchecked = false;
    clear_frames(&expected);
    clear_frames(&actual);
}

/* --- setup --- */

static int loopback(struct sockaddr_in *address)
{
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0), buffer = 8 << 20;
    socklen_t size = sizeof *address;
    *address = (struct sockaddr_in){.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    CHECK(bind(fd, (struct sockaddr *)address, size) == 0 && getsockname(fd, (struct sockaddr *)address, &size) == 0);
    setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &buffer, sizeof buffer);
    setsockopt(fd, SOL_SOCKET, SO_SNDBUFFORCE, &buffer, sizeof buffer);
    return fd;
}

static void set_up(void)
{
    struct sockaddr_in theirs, other;
    int ends[2], buffer = 8 << 20;
    CHECK(sodium_init() >= 0 && (subject = core_new(1)));
    udp = loopback(&core_address);
    udp_df = loopback(&other);
    peer_socket = loopback(&theirs);
    CHECK(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_NONBLOCK, 0, ends) == 0);
    for (int end = 0; end < 2; end++)
        setsockopt(ends[end], SOL_SOCKET, SO_SNDBUFFORCE, &buffer, sizeof buffer);
    tap = ends[0];
    core_set_sockets(subject, 0, udp, udp_df);
    core_set_tap(subject, ends[1], 1);
    core_enable_aegis(append_tag, verify_tag);
    link_ = session_new(subject, 7, 2, 7, keys[current_key], 1, getenv("FUZZ_AEGIS") != NULL);
    session_listen(subject, link_);
    session_set_remote(subject, link_, 0, (const uint8_t *)&theirs.sin_addr, ntohs(theirs.sin_port), 0);
    session *plain = session_new(subject, 8, 3, UINT64_C(0x5ca1ab1e0ddba11), NULL, 1, 0);
    session_listen(subject, plain);
    session_set_remote(subject, plain, 0, (const uint8_t *)&theirs.sin_addr, 9, 0);
    table_begin(subject, 3);
    table_add_peer(subject, 3, NULL, 3, 0);
    table_add_peer(subject, 1, NULL, 0, 0);
    table_add_peer(subject, 2, link_, 2, 0);
    table_commit(subject);
    table_set_mac(subject, LOCAL, 1);
    table_set_mac(subject, REMOTE, 2);
    table_set_flood(subject, 1, &link_, 1);
    table_set_flood(subject, 2, NULL, 0);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (subject == NULL)
        set_up();
    while (stage)
        step_rekeying();
    input = data, left = size;
    session_set_limits(subject, link_, 1458, 1400, draw() & 1);
    for (int steps = 0; left && steps < 16; steps++) {
        uint8_t what = draw();
        if (what > 240)
            receive_forged();
        else if (what > 225)
            step_rekeying();
        else if (what & 1)
            receive_frames();
        else
            capture_frame();
        compare();
    }
    return 0;
}
