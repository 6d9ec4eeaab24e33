/* Sleeve's C extension: its types, and the functions that its files share. Python's interface is in api.h.
 *
 * Theory of operation. The extension forwards frames between the bridge's TAP port and UDP sockets, by a table that
 * Python writes. It learns nothing and runs no timers; whatever the table does not cover is Python's decision.
 *
 * Threads. Python starts a send loop and a receive loop (core.c), in one thread each or, with few CPUs, both in one.
 * They run without the GIL and work in batches. Python's own thread sends, too: heartbeats, probes, frames it decided.
 * Between two batches a loop sleeps, polls or pauses, depending on the traffic (pacing.c).
 *
 * Send path (tx.c): 1. read frames from the TAP into fair queues (queue.c); 2. look up the next hop (table.c);
 * 3. segment GSO frames and fill in checksums (gso.c), straight into datagrams (send.c); 4. encrypt each full datagram
 * (cipher.c); 5. pass datagrams of equal size to the kernel in one call (UDP GSO).
 *
 * Receive path (rx.c): 1. read datagrams with recvmmsg and UDP GRO; 2. find the session by the sender's name;
 * 3. decrypt (cipher.c) and check the replay window (replay.c); 4. check each frame's reverse path (RPF); 5. relay it
 * (send.c), deliver it, or both for a flood; 6. coalesce delivered frames of one flow (gro.c), write them to the TAP.
 *
 * Upcalls. Python gets frames that the table does not cover or that exceed an MTU, special frames (heartbeats and
 * probes), keep-alives, send errors, reports of bad datagrams, and the first frame on an idle link. They are records in
 * rings (ring.c), announced by an eventfd. Events have their own rings, so a flood of frames displaces no heartbeat.
 * The probes of failure detection are answered here, so a busy event loop does not look like a dead link.
 *
 * Locking. One rwlock protects the table and the sessions. Python changes them under the write lock. A loop holds the
 * read lock for one batch, flushes its outbox, and keeps no pointer beyond that. Each of the three sending threads has
 * its own outbox and rings; what several threads write under the read lock (counters, sequence numbers) is atomic.
 * Each socket has an inner rwlock for its ECN option (ecn.c), which senders share unless they have to change it.
 */
#pragma once

#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include "api.h"

#define NAME_SIZE 6
#define FRAME_HEADER 14
#define ETHERNET 14
#define PLAIN_HEADER 6
#define SEALED_HEADER 30
#define AEGIS_HEADER 14
#define AEGIS_TRAILER 32
#define SHORT_TRAILER 16
#define HEARTBEAT_SIZE (ETHERNET + 8)
/* A probe is a special frame with a kind and a serial number (docs/protocol/failover.md). */
#define PROBE_SIZE (ETHERNET + 3)
enum { PROBE_REQUEST = 1, PROBE_REPLY = 2 };
/* In a session's activity: Python will read it soon, and needs no record. */
#define ACTIVITY_REPORTED 8
#define SEQUENCE_SIZE 8
#define MAX_PAYLOAD 65507
#define MAX_FRAME 65600
#define UNKNOWN_MTU 65535
#define DF_BIT (UINT64_C(1) << 63)
/* In the sequence number of a session that has short tags: this datagram is encrypted with secretbox. */
#define SHORT_TAG_BIT (UINT64_C(1) << 62)
#define MAX_SEGMENTS 64
#define MAX_FRAMES 100
#define OUTBOX_BATCHES 16
#ifndef UDP_GRO
#define UDP_SEGMENT 103
#define UDP_GRO 104
#endif

typedef struct __attribute__((packed)) {
    uint8_t flags, gso_type;
    uint16_t header, gso_size, csum_start, csum_offset;
} vnet_header;

enum { VNET_NEEDS_CSUM = 1, VNET_NONE = 0, VNET_TCP4 = 1, VNET_TCP6 = 4, VNET_UDP = 5, VNET_ECN = 0x80 };
enum { FIN = 0x01, PSH = 0x08, ACK = 0x10, ECE = 0x40, CWR = 0x80 };

/* --- replay.c --- */

typedef struct {
    uint64_t number;
    uint64_t *current, *previous;
} replay_window;

bool window_accept(replay_window *, uint64_t sequence);
void window_free(replay_window *);

/* --- table.c --- */

typedef struct {
    uint8_t secretbox[32], aegis_out[32], aegis_in[32];
} session_keys;

struct session {
    uint32_t serial;
    uint64_t peer, uid, reported_at;
    /* When the peer's last heartbeat arrived. While this is 0, the next heartbeat goes to Python. */
    uint64_t heartbeat_at;
    /* The second in which the last probe or keep-alive was accepted, and how many were in it. */
    uint64_t reply_second;
    uint32_t replies;
    int activity;
    bool encrypted, aegis, outbound, listening;
    /* Datagrams that have no room for the tag of AEGIS use secretbox. */
    bool has_short_tags;
    /* The peer marks flooded unicast, so its other unicast frames cannot be copies. */
    bool marks_floods;
    /* Whether the outer ECN field is applied to arriving frames, and copied from leaving ones. */
    bool uses_ecn, copies_ecn;
    /* Whether the peer is a guest, and its source addresses. */
    bool is_guest, has_guest_ipv4, has_guest_ipv6;
    uint8_t guest_ipv4[4], guest_ipv6[16];
    /* The bytes of a datagram before and behind its frames. */
    uint32_t header_size, trailer_size;
    /* While `rekeying`, `other_keys` are accepted too: first the next keys, then the previous ones. */
    session_keys keys, other_keys;
    bool rekeying;
    uint64_t next_sequence[2];
    replay_window windows[2];
    bool has_remote, v6, has_source;
    struct sockaddr_storage remote;
    socklen_t remote_size;
    uint8_t source_address[16];
    uint32_t max_payload, mtu;
    bool fragments_pass;
    int send_errno;
    uint8_t batch_index[3][2];
    session *next;
    uint64_t counts[SESSION_COUNTS];
};

/* A peer. `hop`: the next hop of frames to it, NULL to ask Python. `flood`: the next hops of its floods, which are
 * complete if `flooding`. `upstream`: our parent in its broadcast tree. `link`: the session for its own datagrams.
 * `hold_down_until`: the time, in nanoseconds, before which its floods are dropped.
 * `relayed`: see `table_take_relayed`. */
typedef struct {
    uint64_t name, upstream, hold_down_until;
    session *link, *hop, **flood;
    uint32_t flood_count;
    bool used, known, flooding, relayed;
} peer_row;

typedef struct {
    uint64_t mac, owner, last_seen;
    uint8_t state;
} mac_row;

typedef struct {
    peer_row *peers, *staged;
    uint32_t peer_mask, peer_count, staged_mask;
    mac_row *macs;
    uint32_t mac_mask, mac_used;
} tables;

peer_row *peer_find(core *, uint64_t name);
mac_row *mac_find(core *, const uint8_t *mac);
void table_free(core *);

/* --- ring.c --- */

typedef struct {
    uint8_t *buffer;
    uint64_t head, tail, reserved;
    uint32_t size;
    bool needs_wakeup;
} ring;

bool ring_init(ring *, uint32_t size);
/* Reserve a record with a frame of `length` bytes; NULL if the ring is full. `ring_publish` makes it visible. */
record *ring_reserve(ring *, uint32_t kind, uint32_t length);
void ring_publish(ring *);

/* --- cipher.c --- */

/* Derive the keys of both directions from a session key. */
session_keys cipher_keys(const session *, const uint8_t key[32]);
/* The bytes behind the frames of the datagram with this sequence number. */
uint32_t cipher_trailer_size(const session *, uint64_t sequence);
/* Encrypt the body in place, and write sequence number and tag. `size` includes header and trailer. */
void cipher_seal(const session *, uint64_t sequence, uint8_t *datagram, uint32_t size);
/* Write the decrypted body to `plain`. If the tag is wrong, returns false and leaves no plaintext there. */
bool cipher_open(
    const session *, const session_keys *, uint64_t sequence, const uint8_t *datagram, uint32_t size, uint8_t *plain);

/* --- ecn.c --- */

enum { NOT_ECT, ECT_1, ECT_0, CE, ECN_MASK = 3 };

/* A socket, with the current values of its options. */
typedef struct {
    int fd, ecn, priority;
    pthread_rwlock_t lock;
} udp_socket;

/* The ECN field of a frame's IP packet. Other frames, and those with a VLAN tag, count as NOT_ECT. */
int ecn_read(const uint8_t *frame, uint32_t size);
/* The outer field of an ECN test, and NOT_ECT for any other frame. */
int ecn_read_test(const uint8_t *frame, uint32_t size);
/* Pass the outer header's ECT_1 or CE on to a frame. Returns false if that must be dropped (RFC 6040, section 4.2). */
bool ecn_apply_mark(uint8_t *frame, uint32_t size, int mark);

/* --- send.c --- */

/* The datagrams of one session and one send path (DF or not): finished ones in a row, then the one being filled.
 * All their frames have the same outer `ecn`. */
typedef struct {
    session *to;
    int df, ecn;
    uint32_t start, end, frames, count;
    uint32_t sizes[MAX_SEGMENTS];
    uint8_t *buffer;
} send_batch;

typedef struct {
    core *core;
    ring *events;
    int index;
    uint32_t used, victim;
    send_batch batches[OUTBOX_BATCHES];
} outbox;

bool outbox_init(outbox *, core *, int index, ring *events);
void outbox_free(outbox *);
/* Reserve space for a frame of `size` bytes with the headers of `head`; NULL if it cannot be sent. */
uint8_t *outbox_reserve(
    outbox *, session *, uint64_t source, uint64_t destination, const uint8_t *head, uint32_t size, int df);
/* Send a frame at once, in a datagram of its own. It counts as no activity. */
void outbox_send_alone(
    outbox *, session *, uint64_t source, uint64_t destination, const uint8_t *frame, uint32_t size, int df);
/* Record FRAME_SENT or FRAME_RECEIVED, and wake Python's failure detection if the session was idle. */
void note_activity(outbox *, session *, int bit, const uint8_t *frame, uint32_t size);
/* Pass an event with this value to Python. Returns false if the ring is full. */
bool report_event(outbox *, session *, uint32_t kind, uint32_t value);
void outbox_flush(outbox *);
void outbox_forget(outbox *, session *);
/* The send path for a frame of `size` bytes that begins with `head`: 1 with DF, 0 without, -1 if Python must decide. */
int choose_send_path(const session *, const uint8_t *head, uint32_t head_size, uint32_t size);

/* --- queue.c --- */

typedef struct queued_frame queued_frame;
typedef struct queue queue;

/* A frame behind its virtio-net header, `size` bytes in total. */
struct queued_frame {
    queued_frame *next;
    uint32_t size;
    uint8_t *data;
};

queue *queue_new(void);
void queue_free(queue *);
/* Reserve a buffer for the next frame, dropping frames of the longest queue if necessary. `queue_commit` must follow,
 * or `queue_cancel` if nothing was read.
 */
uint8_t *queue_reserve(queue *, uint32_t *dropped);
void queue_commit(queue *, uint32_t size);
void queue_cancel(queue *);
/* The next frame, valid until the following call; NULL if the queue is empty. */
queued_frame *queue_pop(queue *);
bool queue_empty(const queue *);

/* --- gso.c --- */

/* A frame from the TAP: a single packet, or `count` segments that share a header. */
typedef struct {
    const uint8_t *frame;
    uint32_t size, header, l3, l4, gso_size, count;
    bool v6, udp;
} gso_frame;

bool gso_parse(gso_frame *, const vnet_header *, uint8_t *frame, uint32_t size);
uint32_t gso_segment_size(const gso_frame *, uint32_t segment);
void gso_write_segment(const gso_frame *, uint32_t segment, uint8_t *to);

/* --- checksum.c --- */

/* Sums are of 16-bit words in host byte order, not folded. */
uint64_t csum_partial(uint64_t start, const void *from, size_t size);
uint64_t csum_copy(uint64_t start, uint8_t *to, const uint8_t *from, size_t size);
uint16_t csum_fold(uint64_t total);
uint64_t csum_pseudo_header(const uint8_t *ip, bool v6, uint8_t protocol, uint32_t size);

/* --- gro.c --- */

#define GRO_FLOWS 32
#define GRO_MAX_SEGMENTS 64

typedef struct {
    uint8_t *frame;
    uint32_t hash, size, header, l3, l4, gso_size, total, count, next_sequence;
    uint16_t first_id;
    int id_step;
    bool v6, udp, closed;
    uint8_t last_flags;
    struct iovec iov[GRO_MAX_SEGMENTS + 1];
} gro_flow;

typedef struct {
    core *core;
    uint32_t used;
    gro_flow flows[GRO_FLOWS];
} gro_table;

/* Deliver a frame to the TAP. It must stay in memory, and may be changed, until `gro_flush`. */
void gro_deliver(gro_table *, uint8_t *frame, uint32_t size);
void gro_flush(gro_table *);

/* --- rx.c, tx.c, core.c --- */

typedef struct rx rx;
typedef struct tx tx;

struct core {
    pthread_rwlock_t lock;
    uint64_t ourself, token, hash_key[2];
    int wake_fd, loop_fd;
    /* The epoll instances of the loop that receives, and of one that only sends. */
    int rx_epoll, tx_epoll;
    bool stopping;
    int tap;
    uint32_t bridge_mtu;
    bool udp_gro, udp_gso;
    udp_socket udp[2][2];
    session *sessions;
    uint32_t open_sessions;
    tables table;
    ring rings[RINGS];
    outbox python;
    rx *rx;
    tx *tx;
    uint64_t counts[CORE_COUNTS];
};

rx *rx_new(core *);
void rx_free(rx *);
void rx_forget(rx *, session *);
/* `rx_sockets` lists the sockets, at most four, marked as ready. `rx_step` receives one batch from each ready one,
 * or `singly` one message. */
int rx_sockets(const core *, struct pollfd *into);
int rx_step(core *, const struct pollfd *ready, int sockets, bool singly);
tx *tx_new(core *);
void tx_free(tx *);
void tx_forget(tx *, session *);
/* Forward a batch from the TAP, or read `singly` one frame. Returns 1 if more may wait, and -1 if the TAP is down. */
int tx_step(core *, bool singly);
/* The frames read from the TAP so far. Only the send loop's thread may ask. */
uint64_t tx_count_captured(const tx *);
void wake_python(core *, ring *first, ring *second);
uint64_t coarse_time_ns(void);

static inline void counter_add(uint64_t *counts, int counter, uint64_t amount)
{
    __atomic_fetch_add(&counts[counter], amount, __ATOMIC_RELAXED);
}

static inline uint64_t get48(const uint8_t *from)
{
    return (uint64_t)from[0] << 40 | (uint64_t)from[1] << 32 | (uint64_t)from[2] << 24 | (uint64_t)from[3] << 16
        | (uint64_t)from[4] << 8 | from[5];
}

static inline void put48(uint8_t *to, uint64_t value)
{
    for (int i = 0; i < NAME_SIZE; i++)
        to[i] = (uint8_t)(value >> (40 - 8 * i));
}

static inline uint16_t get16(const uint8_t *from) { return (uint16_t)(from[0] << 8 | from[1]); }
static inline void put16(uint8_t *to, uint32_t value) { to[0] = (uint8_t)(value >> 8), to[1] = (uint8_t)value; }

static inline uint32_t get32(const uint8_t *from)
{
    return (uint32_t)get16(from) << 16 | get16(from + 2);
}

static inline void put32(uint8_t *to, uint32_t value) { put16(to, value >> 16), put16(to + 2, value & 0xffff); }

/* Whether the whole Ethernet header is zero, which marks the data paths' own frames. */
static inline bool is_special(const uint8_t *frame, uint32_t size)
{
    static const uint8_t zeros[ETHERNET];
    return size >= ETHERNET && memcmp(frame, zeros, ETHERNET) == 0;
}
