/* Single-producer rings of upcalls, which Python reads. If a ring is full, new records are dropped and counted. */
#include <stdlib.h>

#include "core.h"

static uint32_t record_size(uint32_t length) { return (uint32_t)((sizeof(record) + length + 7) & ~(size_t)7); }

bool ring_init(ring *r, uint32_t size)
{
    r->size = size;
    return posix_memalign((void **)&r->buffer, 64, size) == 0;
}

record *ring_reserve(ring *r, uint32_t kind, uint32_t length)
{
    uint32_t size = record_size(length);
    uint64_t tail = __atomic_load_n(&r->tail, __ATOMIC_ACQUIRE), head = r->head;
    uint32_t at = (uint32_t)(head % r->size), until_end = r->size - at;
    /* A record is contiguous: if it does not fit before the end, a mark sends the reader to the start. */
    uint32_t skipped = until_end < size ? until_end : 0;
    if (head + skipped + size - tail > r->size)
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

record *ring_next(core *c, int index)
{
    ring *r = &c->rings[index];
    for (;;) {
        if (__atomic_load_n(&r->head, __ATOMIC_ACQUIRE) == r->tail)
            return NULL;
        record *next = (record *)(r->buffer + r->tail % r->size);
        if (next->size)
            return next;
        __atomic_store_n(&r->tail, r->tail + r->size - r->tail % r->size, __ATOMIC_RELEASE);
    }
}

uint8_t *ring_frame(record *r) { return (uint8_t *)(r + 1); }

void ring_done(core *c, int index)
{
    ring *r = &c->rings[index];
    record *done = (record *)(r->buffer + r->tail % r->size);
    __atomic_store_n(&r->tail, r->tail + done->size, __ATOMIC_RELEASE);
}
