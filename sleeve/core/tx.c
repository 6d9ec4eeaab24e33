/* The send path, from the TAP to UDP (stages: core.h). Source: docs/protocol/sleeve.md, "Forwarding".
 * Frames whose source or destination the table lacks go to Python, segmented and with their checksums filled in.
 */
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>

#include "core.h"

#define MAX_READS 256
#define BATCH_FRAMES 128
#define BATCH_BYTES (1u << 18)

struct tx {
    core *core;
    outbox out;
    uint64_t now, captured;
    queue *queue;
    bool tap_down;
};

tx *tx_new(core *c)
{
    tx *t = calloc(1, sizeof *t);
    if (t == NULL)
        return NULL;
    t->core = c;
    if (!outbox_init(&t->out, c, 0, &c->rings[EVENTS_TX]) || (t->queue = queue_new()) == NULL) {
        tx_free(t);
        return NULL;
    }
    return t;
}

void tx_free(tx *t)
{
    if (t == NULL)
        return;
    outbox_free(&t->out);
    queue_free(t->queue);
    free(t);
}

void tx_forget(tx *t, session *closed) { outbox_forget(&t->out, closed); }

uint64_t tx_count_captured(const tx *t) { return t->captured; }

static void upcall_segments(tx *t, const gso_frame *gso)
{
    ring *into = &t->core->rings[FRAMES_TX];
    for (uint32_t segment = 0; segment < gso->count; segment++) {
        record *entry = ring_reserve(into, CAPTURED, gso_segment_size(gso, segment));
        counter_add(t->core->counts, entry ? CORE_TO_PYTHON : CORE_NOT_TO_PYTHON, 1);
        if (entry == NULL)
            continue;
        gso_write_segment(gso, segment, ring_frame(entry));
        ring_publish(into);
    }
}

static void send_segments(tx *t, const gso_frame *gso, session *hop, uint64_t destination, int df)
{
    for (uint32_t segment = 0; segment < gso->count; segment++) {
        uint32_t size = gso_segment_size(gso, segment);
        uint8_t *buffer = outbox_reserve(&t->out, hop, t->core->ourself, destination, gso->frame, size, df);
        if (buffer)
            gso_write_segment(gso, segment, buffer);
    }
}

static bool flood_frame(tx *t, const gso_frame *gso)
{
    static const uint8_t spanning_tree[NAME_SIZE] = {0x01, 0x80, 0xc2, 0, 0, 0};
    peer_row *row = peer_find(t->core, t->core->ourself);
    uint32_t size = gso_segment_size(gso, 0);
    if (row == NULL || !row->flooding || memcmp(gso->frame, spanning_tree, NAME_SIZE) == 0)
        return false;
    for (uint32_t i = 0; i < row->flood_count; i++)
        if (!row->flood[i]->has_remote || choose_send_path(row->flood[i], gso->frame, gso->size, size) < 0)
            return false;
    for (uint32_t i = 0; i < row->flood_count; i++) {
        session *hop = row->flood[i];
        send_segments(t, gso, hop, hop->peer, choose_send_path(hop, gso->frame, gso->size, size));
        counter_add(t->core->counts, CORE_FLOODED, 1);
    }
    return true;
}

/* Forward one frame. Returns false if Python must decide. */
static bool forward_frame(tx *t, const gso_frame *gso)
{
    core *c = t->core;
    uint32_t size = gso_segment_size(gso, 0);
    if (gso->size < ETHERNET || is_special(gso->frame, gso->size))
        return false;
    mac_row *sender = mac_find(c, gso->frame + NAME_SIZE);
    if (sender == NULL || sender->owner != c->ourself)
        return false;
    if (gso->frame[0] & 1) {
        if (!flood_frame(t, gso))
            return false;
    } else {
        mac_row *target = mac_find(c, gso->frame);
        if (target == NULL)
            return false;
        if (target->owner == c->ourself) {
            counter_add(c->counts, CORE_LOCAL, 1);
        } else {
            peer_row *row = peer_find(c, target->owner);
            session *hop = row ? row->hop : NULL;
            int df = hop && hop->has_remote ? choose_send_path(hop, gso->frame, gso->size, size) : -1;
            if (df < 0)
                return false;
            if (hop->peer != target->owner)
                __atomic_store_n(&row->relayed, true, __ATOMIC_RELAXED);
            send_segments(t, gso, hop, target->owner, df);
            counter_add(c->counts, CORE_SENT, gso->count);
        }
    }
    __atomic_store_n(&sender->last_seen, t->now, __ATOMIC_RELAXED);
    return true;
}

/* Read up to `limit` frames from the TAP into the fair queues. Returns whether there may be more. */
static bool read_tap(tx *t, int limit)
{
    for (int frames = 0; frames < limit; frames++) {
        uint32_t dropped;
        uint8_t *buffer = queue_reserve(t->queue, &dropped);
        if (dropped)
            counter_add(t->core->counts, TAP_QUEUE_FULL, dropped);
        ssize_t size = read(t->core->tap, buffer, sizeof(vnet_header) + MAX_FRAME);
        if (size < (ssize_t)sizeof(vnet_header)) {
            queue_cancel(t->queue);
            if (size < 0 && (errno == EAGAIN || errno == EINTR))
                return false;
            /* The device is down; reading continues when it is up again. */
            if (size < 0)
                counter_add(t->core->counts, TAP_READ_ERROR, 1);
            t->tap_down = size < 0;
            return false;
        }
        queue_commit(t->queue, (uint32_t)size);
        t->captured++;
    }
    return true;
}

int tx_step(core *c, bool singly)
{
    tx *t = c->tx;
    int frames = 0;
    vnet_header head;
    gso_frame gso;
    pthread_rwlock_rdlock(&c->lock);
    t->now = coarse_time_ns();
    t->tap_down = false;
    bool more = c->tap >= 0 && read_tap(t, singly ? 1 : MAX_READS) && !singly;
    for (uint32_t bytes = 0; frames < BATCH_FRAMES && bytes < BATCH_BYTES; frames++) {
        queued_frame *queued = queue_pop(t->queue);
        if (queued == NULL)
            break;
        bytes += queued->size;
        memcpy(&head, queued->data, sizeof head);
        if (!gso_parse(&gso, &head, queued->data + sizeof head, queued->size - (uint32_t)sizeof head))
            counter_add(c->counts, TAP_MALFORMED, 1);
        else if (!forward_frame(t, &gso))
            upcall_segments(t, &gso);
    }
    outbox_flush(&t->out);
    pthread_rwlock_unlock(&c->lock);
    wake_python(c, &c->rings[EVENTS_TX], &c->rings[FRAMES_TX]);
    return t->tap_down ? -1 : more || !queue_empty(t->queue) ? 1 : 0;
}

int core_step_tx(core *c) { return tx_step(c, false); }
