/* Fair queuing of frames from the TAP, by deficit round robin (DRR) over one queue for each flow.
 *
 * The TAP has a single queue for all flows, so it is drained into these. A busy flow waits behind its own frames, and
 * the longest queue drops frames when memory runs out. A flow that had nothing queued goes first, for one quantum; this
 * keeps its round trips short, from which TCP derives the size of its GSO frames. Flows to one host are served one
 * after another, so that the host is woken once for many datagrams.
 * Source: Shreedhar, Varghese, "Efficient fair queuing using deficit round robin"; RFC 8290 §4.1 (the longest queue
 * loses), §4.2 (new flows first); Linux, net/ipv4/tcp_output.c, tcp_tso_autosize.
 */
#include <sodium.h>
#include <stdlib.h>

#include "core.h"

#define CAPACITY 1024
#define FRAME_BYTES (sizeof(vnet_header) + MAX_FRAME)
#define MAX_BYTES (8u << 20)
#define QUANTUM (1 << 17)
#define BUCKETS 1024
#define MAC_SIZE 6

enum { NEW, OLD, LISTS };

typedef struct flow_queue flow_queue;

/* A flow with queued frames, linked into a round-robin list and a hash chain. `host` is a hash of its destination. */
struct flow_queue {
    flow_queue *previous, *next, *hash_next;
    uint32_t hash, host, bytes;
    int32_t deficit;
    int list;
    queued_frame *first, *last;
};

/* `new_flow_budget`: the bytes that new flows may still send before an old flow is served. */
struct queue {
    uint32_t seed, bytes, used_frames, used_flows;
    int32_t new_flow_budget;
    uint8_t *buffer;
    queued_frame *reserved, *taken, *free_frames, frames[CAPACITY];
    flow_queue *lists[LISTS], *free_flows, flows[CAPACITY], *buckets[BUCKETS];
};

queue *queue_new(void)
{
    queue *q = calloc(1, sizeof *q);
    if (q == NULL || (q->buffer = malloc(CAPACITY * FRAME_BYTES)) == NULL) {
        free(q);
        return NULL;
    }
    q->seed = randombytes_random();
    q->new_flow_budget = QUANTUM;
    return q;
}

void queue_free(queue *q)
{
    if (q)
        free(q->buffer);
    free(q);
}

static uint32_t mix_hash(uint32_t hash, uint32_t word)
{
    uint64_t product = (hash ^ word) * UINT64_C(0x9e3779b97f4a7c15);
    return (uint32_t)(product >> 32) ^ (uint32_t)product;
}

/* A hash of the host that a frame goes to. */
static uint32_t host_hash(uint32_t hash, const uint8_t *frame, uint32_t size)
{
    return size < MAC_SIZE ? hash : mix_hash(mix_hash(hash, get32(frame)), get16(frame + 4));
}

/* A hash that is equal for frames whose order must be kept. It leaves out ports for fragments, as only the first has
 * them.
 */
static uint32_t flow_hash(uint32_t hash, const uint8_t *frame, uint32_t size)
{
    for (uint32_t at = MAC_SIZE; at < 2 * MAC_SIZE && at + 2 <= size; at += 2)
        hash = mix_hash(hash, get16(frame + at));
    uint16_t type = size < ETHERNET + 44 ? 0 : get16(frame + 12);
    if (type != 0x0800 && type != 0x86dd)
        return hash;
    const uint8_t *ip = frame + ETHERNET;
    bool v6 = type == 0x86dd;
    uint8_t protocol = v6 ? ip[6] : ip[9];
    for (uint32_t at = v6 ? 8 : 12; at < (v6 ? 40 : 20); at += 4)
        hash = mix_hash(hash, get32(ip + at));
    bool ports = (protocol == 6 || protocol == 17) && (v6 || (ip[0] == 0x45 && (get16(ip + 6) & 0x3fff) == 0));
    return ports ? mix_hash(hash, get32(ip + (v6 ? 40 : 20))) : hash;
}

/* Append a flow to a round-robin list; among old flows, behind the last one to the same host. */
static void link_flow(queue *q, flow_queue *f, int list)
{
    flow_queue *first = q->lists[list];
    f->list = list;
    if (first == NULL) {
        q->lists[list] = f->previous = f->next = f;
        return;
    }
    flow_queue *at = first->previous;
    while (list == OLD && at->host != f->host && at != first)
        at = at->previous;
    if (at->host != f->host)
        at = first->previous;
    f->previous = at;
    f->next = at->next;
    f->previous->next = f->next->previous = f;
}

static void unlink_flow(queue *q, flow_queue *f)
{
    if (q->lists[f->list] == f)
        q->lists[f->list] = f->next == f ? NULL : f->next;
    f->previous->next = f->next;
    f->next->previous = f->previous;
}

static void release_flow(queue *q, flow_queue *f)
{
    flow_queue **at = &q->buckets[f->hash % BUCKETS];
    while (*at != f)
        at = &(*at)->hash_next;
    *at = f->hash_next;
    unlink_flow(q, f);
    f->hash_next = q->free_flows;
    q->free_flows = f;
}

static queued_frame *pop_frame(queue *q, flow_queue *f)
{
    queued_frame *queued = f->first;
    f->first = queued->next;
    f->bytes -= queued->size;
    q->bytes -= queued->size;
    if (f->first == NULL)
        release_flow(q, f);
    return queued;
}

static void release_frame(queue *q, queued_frame *queued)
{
    queued->next = q->free_frames;
    q->free_frames = queued;
}

static flow_queue *find_longest(flow_queue *first, flow_queue *longest)
{
    flow_queue *f = first;
    if (f)
        do {
            if (longest == NULL || f->bytes > longest->bytes)
                longest = f;
        } while ((f = f->next) != first);
    return longest;
}

static void drop_from_longest(queue *q)
{
    release_frame(q, pop_frame(q, find_longest(q->lists[OLD], find_longest(q->lists[NEW], NULL))));
}

uint8_t *queue_reserve(queue *q, uint32_t *dropped)
{
    for (*dropped = 0; q->bytes > MAX_BYTES || (q->used_frames == CAPACITY && q->free_frames == NULL); ++*dropped)
        drop_from_longest(q);
    if ((q->reserved = q->free_frames)) {
        q->free_frames = q->reserved->next;
    } else {
        q->reserved = &q->frames[q->used_frames];
        q->reserved->data = q->buffer + FRAME_BYTES * q->used_frames++;
    }
    return q->reserved->data;
}

static flow_queue *ensure_flow(queue *q, uint32_t hash, uint32_t host)
{
    flow_queue *f = q->buckets[hash % BUCKETS];
    while (f && f->hash != hash)
        f = f->hash_next;
    if (f)
        return f;
    if ((f = q->free_flows))
        q->free_flows = f->hash_next;
    else
        f = &q->flows[q->used_flows++];
    *f = (flow_queue){.hash = hash, .host = host, .deficit = QUANTUM, .hash_next = q->buckets[hash % BUCKETS]};
    q->buckets[hash % BUCKETS] = f;
    link_flow(q, f, NEW);
    return f;
}

void queue_commit(queue *q, uint32_t size)
{
    queued_frame *queued = q->reserved;
    uint32_t header = size < sizeof(vnet_header) ? size : sizeof(vnet_header);
    uint32_t host = host_hash(q->seed, queued->data + header, size - header);
    flow_queue *f = ensure_flow(q, flow_hash(host, queued->data + header, size - header), host);
    queued->size = size;
    queued->next = NULL;
    if (f->first)
        f->last->next = queued;
    else
        f->first = queued;
    f->last = queued;
    f->bytes += size;
    q->bytes += size;
    q->reserved = NULL;
}

void queue_cancel(queue *q)
{
    release_frame(q, q->reserved);
    q->reserved = NULL;
}

queued_frame *queue_pop(queue *q)
{
    if (q->taken)
        release_frame(q, q->taken);
    q->taken = NULL;
    for (;;) {
        int list = q->lists[NEW] && (q->new_flow_budget > 0 || q->lists[OLD] == NULL) ? NEW : OLD;
        flow_queue *f = q->lists[list];
        if (f == NULL)
            return NULL;
        if (f->deficit > 0) {
            int32_t size = (int32_t)f->first->size;
            f->deficit -= size;
            /* Old flows get at least half the bytes, however many new flows arrive. */
            if (list == OLD)
                q->new_flow_budget = q->new_flow_budget + size < QUANTUM ? q->new_flow_budget + size : QUANTUM;
            else if (q->lists[OLD])
                q->new_flow_budget -= size;
            return q->taken = pop_frame(q, f);
        }
        f->deficit += QUANTUM;
        if (list == OLD) {
            q->lists[OLD] = f->next;
        } else {
            unlink_flow(q, f);
            link_flow(q, f, OLD);
        }
    }
}

bool queue_empty(const queue *q) { return q->lists[NEW] == NULL && q->lists[OLD] == NULL; }
