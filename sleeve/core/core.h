/* The core's own types, and the functions that its files share. Python's interface is in api.h.
 *
 * Two loops run here, from the TAP to UDP (tx.c) and from UDP to the TAP (rx.c), in one thread each or both in one;
 * Python's thread sends, too. Python changes the shared table and sessions under the write lock. A loop holds the read
 * lock for one batch and keeps no pointer beyond it. Each of the three senders has its own outbox (out.c) and rings
 * (ring.c). The core decides nothing: frames that the table does not cover go to Python unchanged.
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
#define FRAME_HEAD 14
#define ETHERNET 14
#define PLAIN_HEAD 6
#define SEALED_HEAD 30
#define HEARTBEAT_SIZE (ETHERNET + 8)
#define SEQUENCE_SIZE 8
#define TAG_SIZE 16
#define MAX_PAYLOAD 65507
#define MAX_FRAME 65600
#define UNKNOWN_MTU 65535
#define DF_BIT (UINT64_C(1) << 63)
/* Room behind a datagram that is being encrypted, where libsodium writes the 256-bit tag of AEGIS. */
#define SLACK 32
#define MAX_SEGMENTS 64
#define MAX_FRAMES 100
#define LANES 16
#define NO_OWNER UINT64_MAX

typedef struct __attribute__((packed)) {
    uint8_t flags, gso_type;
    uint16_t header, gso_size, csum_start, csum_offset;
} vnet;

enum { VNET_NEEDS_CSUM = 1, VNET_NONE = 0, VNET_TCP4 = 1, VNET_TCP6 = 4, VNET_UDP = 5, VNET_ECN = 0x80 };

/* --- replay.c --- */

typedef struct {
    uint64_t number;
    uint64_t *current, *previous;
} window;

bool window_accept(window *, uint64_t sequence);
void window_free(window *);

/* --- table.c --- */

typedef struct {
    uint8_t out[32], in[32];
} session_keys;

struct session {
    uint32_t serial;
    uint64_t peer, uid, said_at;
    /* When the peer's last heartbeat came, 0: the next one goes up. */
    uint64_t heard_at;
    bool sealed, aegis, outbound, listening;
    uint32_t head;
    session_keys keys, other;
    /* Whether `other` is one: the next key, or the one before. */
    bool changing;
    uint64_t next[2];
    window seen[2];
    bool has_remote, v6, has_origin;
    struct sockaddr_storage remote;
    socklen_t remote_size;
    uint8_t origin[16];
    uint32_t max_payload, mtu;
    bool fragments_pass;
    int trouble;
    uint8_t lane[3][2];
    session *following;
    uint64_t counts[SESSION_COUNTS];
};

/* A known peer: the next hop of frames to it (`hop`, NULL: ask Python), and the next hops of its floods (`flooding`:
 * the list is complete). `upstream`: our parent in its broadcast tree.
 */
typedef struct {
    uint64_t name, upstream;
    session *link, *hop, **flood;
    uint32_t flood_count;
    bool used, known, flooding;
} peer_row;

typedef struct {
    uint64_t mac, owner, seen;
    uint8_t state;
} mac_row;

typedef struct {
    peer_row *peers, *fresh;
    uint32_t peer_mask, peer_count, fresh_mask;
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
    bool rang;
} ring;

bool ring_make(ring *, uint32_t size);
/* Room for a record with a frame of `length`; NULL if the ring is full. `ring_push` publishes the record. */
record *ring_record(ring *, uint32_t kind, uint32_t length);
void ring_push(ring *);

/* --- cipher.c --- */

/* The keys of both directions for a session key. */
session_keys cipher_keys(const session *, const uint8_t key[32]);
/* Encrypt the body in place, and write sequence number and tag. Overwrites up to SLACK bytes behind the datagram. */
void cipher_seal(const session *, uint64_t sequence, uint8_t *datagram, uint32_t size);
/* Write the decrypted body to `plain`. If the tag is wrong, returns false and leaves no plaintext there. */
bool cipher_open(const session *, const session_keys *, const uint8_t *datagram, uint32_t size, uint8_t *plain);

/* --- aegis.c --- */

/* Whether this processor can use AEGIS; if not, `aegis_open` must not be called. */
bool aegis_works(void);
bool aegis_open(const uint8_t key[32], const uint8_t *datagram, uint32_t size, uint8_t *plain);

/* --- out.c --- */

/* Datagrams of one session and one send path: finished ones in a row, and the one being filled. */
typedef struct {
    session *to;
    int df;
    uint32_t start, end, frames, count;
    uint32_t sizes[MAX_SEGMENTS];
    uint8_t *buffer;
} lane;

typedef struct {
    core *core;
    ring *events;
    int index;
    uint32_t used, victim;
    lane lanes[LANES];
} outbox;

bool out_make(outbox *, core *, int index, ring *events);
void out_free(outbox *);
/* Room for a frame of `size` octets in a session's datagram; NULL if it cannot be sent. */
uint8_t *out_frame(outbox *, session *, uint64_t source, uint64_t destination, uint32_t size, int df);
void out_flush(outbox *);
void out_forget(outbox *, session *);
/* The send path for a frame that begins with `head`: 1 with DF, 0 without, -1 if Python must decide. */
int out_path(const session *, const uint8_t *head, uint32_t head_size, uint32_t size);

/* --- queue.c --- */

typedef struct waiting waiting;
typedef struct queue queue;

/* A frame behind its virtio-net header, `size` octets in total. */
struct waiting {
    waiting *next;
    uint32_t size;
    uint8_t *data;
};

queue *queue_make(void);
void queue_free(queue *);
/* Room to read the next frame into; frames of the longest queue are dropped if needed. `queue_put` follows unless
 * nothing was read.
 */
uint8_t *queue_room(queue *, uint32_t *dropped);
void queue_put(queue *, uint32_t size);
void queue_no_frame(queue *);
/* The next frame, valid until the following call; NULL if the queue is empty. */
waiting *queue_take(queue *);
bool queue_empty(const queue *);

/* --- segment.c --- */

/* A frame from the TAP: a whole one, or several segments that share a header. */
typedef struct {
    const uint8_t *frame;
    uint32_t size, header, l3, l4, gso_size, count;
    bool v6, udp;
} super;

bool super_read(super *, const vnet *, uint8_t *frame, uint32_t size);
uint32_t super_size(const super *, uint32_t number);
void super_write(const super *, uint32_t number, uint8_t *to);

/* --- checksum.c --- */

/* Sums are of 16-bit words in host byte order, not folded. */
uint64_t sum(uint64_t start, const void *from, size_t size);
uint64_t copy_sum(uint64_t start, uint8_t *to, const uint8_t *from, size_t size);
uint16_t fold(uint64_t total);
uint64_t pseudo_sum(const uint8_t *ip, bool v6, uint8_t protocol, uint32_t size);

/* --- merge.c --- */

#define FLOWS 32
#define MAX_MERGED 64

typedef struct {
    uint8_t *frame;
    uint32_t hash, size, header, l3, l4, gso_size, total, count, next_sequence;
    uint16_t first_id;
    int id_step;
    bool v6, udp, closed;
    uint8_t last_flags;
    struct iovec pieces[MAX_MERGED + 1];
} flow;

typedef struct {
    core *core;
    uint32_t used;
    flow flows[FLOWS];
} merger;

/* The frame must stay in memory, and may be changed, until `merge_flush`. */
void merge_frame(merger *, uint8_t *frame, uint32_t size);
void merge_flush(merger *);

/* --- rx.c, tx.c, core.c --- */

typedef struct rx rx;
typedef struct tx tx;

struct core {
    pthread_rwlock_t lock;
    uint64_t ourself, hash_key[2];
    int wake, bell;
    bool stopping;
    int tap;
    bool merge_udp, segments;
    int udp[2][2];
    session *sessions;
    tables table;
    ring rings[RINGS];
    outbox python;
    rx *rx;
    tx *tx;
    uint64_t counts[CORE_COUNTS];
};

rx *rx_make(core *);
void rx_free(rx *);
void rx_forget(rx *, session *);
/* Fill `into` with the sockets, at most four, marked as ready; and receive one run from each ready socket. */
int rx_sockets(const core *, struct pollfd *into);
int rx_step(core *, const struct pollfd *ready, int sockets);
tx *tx_make(core *);
void tx_free(tx *);
void tx_forget(tx *, session *);
void core_wake(core *, ring *first, ring *second);
uint64_t now(void);

static inline void count(uint64_t *counts, int which, uint64_t more)
{
    __atomic_fetch_add(&counts[which], more, __ATOMIC_RELAXED);
}

static inline uint64_t get48(const uint8_t *from)
{
    return (uint64_t)from[0] << 40 | (uint64_t)from[1] << 32 | (uint64_t)from[2] << 24 | (uint64_t)from[3] << 16
        | (uint64_t)from[4] << 8 | from[5];
}

static inline void put48(uint8_t *to, uint64_t value)
{
    for (int place = 0; place < NAME_SIZE; place++)
        to[place] = (uint8_t)(value >> (40 - 8 * place));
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
