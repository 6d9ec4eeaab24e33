/* Single-producer rings of upcalls, which Python reads. If a ring is full, new records are dropped and counted.
 *
 * The reader returns each chunk to the kernel when it leaves it. Otherwise a trickle of records would make the whole
 * ring resident. The producer therefore does not wrap around into the reader's current chunk.
 */
#include <stdlib.h>
#include <sys/mman.h>

#include "core.h"

/* A multiple of every page size, and a divisor of every ring's size. */
#define CHUNK (1u << 16)

static uint64_t chunk_start(uint64_t position) { return position - position % CHUNK; }

static uint32_t record_size(uint32_t length) { return (uint32_t)((sizeof(record) + length + 7) & ~(size_t)7); }

bool ring_init(ring *r, uint32_t size)
{
    r->size = size;
    if (posix_memalign((void **)&r->buffer, CHUNK, size))
        return false;
    /* A transparent huge page would make the returned chunks resident again. */
    madvise(r->buffer, size, MADV_NOHUGEPAGE);
    return true;
}

record *ring_reserve(ring *r, uint32_t kind, uint32_t length)
{
    uint32_t size = record_size(length);
    uint64_t tail = __atomic_load_n(&r->tail, __ATOMIC_ACQUIRE), head = r->head;
    uint32_t at = (uint32_t)(head % r->size), until_end = r->size - at;
    /* A record is contiguous: if it does not fit before the end, a mark sends the reader to the start. */
    uint32_t skipped = until_end < size ? until_end : 0;
    if (head + skipped + size - chunk_start(tail) > r->size)
        return NULL;
    if (skipped) {
        uint32_t mark = 0;
        memcpy(r->buffer + at, &mark, sizeof mark);
        at = 0;
    }
    record *entry = (record *)(r->buffer + at);
    memset(entry, 0, sizeof *entry);
    entry->size = size;
    entry->kind = kind;
    entry->length = length;
    r->reserved = head + skipped + size;
    return entry;
}

void ring_publish(ring *r)
{
    r->needs_wakeup = true;
    __atomic_store_n(&r->head, r->reserved, __ATOMIC_RELEASE);
}

static void advance_tail(ring *r, uint64_t bytes)
{
    uint64_t from = chunk_start(r->tail), to = chunk_start(r->tail + bytes);
    if (to > from)
        madvise(r->buffer + from % r->size, to - from, MADV_DONTNEED);
    __atomic_store_n(&r->tail, r->tail + bytes, __ATOMIC_RELEASE);
}

record *ring_next(core *c, int index)
{
    ring *r = &c->rings[index];
    for (;;) {
        if (__atomic_load_n(&r->head, __ATOMIC_ACQUIRE) == r->tail)
            return NULL;
        record *next = (record *)(r->buffer + r->tail % r->size);
        if (next->size)
            return next;
        advance_tail(r, r->size - r->tail % r->size);
    }
}

uint8_t *ring_frame(record *r) { return (uint8_t *)(r + 1); }

void ring_done(core *c, int index)
{
    ring *r = &c->rings[index];
    record *done = (record *)(r->buffer + r->tail % r->size);
    advance_tail(r, done->size);
}
