/* Creates and ends the core: its sockets, its loops, and the eventfd that wakes Python for new records.
 *
 * Waking a thread takes longer than forwarding a frame. If single frames follow each other quickly, which means that a
 * program waits for each answer, a loop polls for a moment before it sleeps, as the kernel's haltpoll does. Between two
 * polls it yields the processor. Streams and idle routers do not cause polling.
 */
#include <errno.h>
#include <sched.h>
#include <sodium.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#include "core.h"

#ifndef UDP_GRO
#define UDP_GRO 104
#endif
#define SOL_UDP_ 17
#define EVENTS_BYTES (1u << 20)
#define FRAMES_BYTES (4u << 20)
#define PAUSE_MS 100
/* Time to poll in nanoseconds; frames in one turn. */
#define SOON 250000
#define OFTEN 300
#define FEW 2

core *core_new(uint64_t ourself)
{
    pthread_rwlockattr_t fair;
    core *c = calloc(1, sizeof *c);
    if (c == NULL || sodium_init() < 0) {
        free(c);
        return NULL;
    }
    /* Prefer writers: the loops release the lock only briefly, and Python would wait long. */
    pthread_rwlockattr_init(&fair);
    pthread_rwlockattr_setkind_np(&fair, PTHREAD_RWLOCK_PREFER_WRITER_NONRECURSIVE_NP);
    pthread_rwlock_init(&c->lock, &fair);
    pthread_rwlockattr_destroy(&fair);
    randombytes_buf(c->hash_key, sizeof c->hash_key);
    c->ourself = ourself;
    c->segments = true;
    c->tap = c->udp[0][0] = c->udp[0][1] = c->udp[1][0] = c->udp[1][1] = -1;
    c->wake = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    c->bell = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    bool made = c->wake >= 0 && c->bell >= 0;
    for (int place = 0; place < RINGS && made; place++)
        made = ring_make(&c->rings[place], place < FRAMES_TX ? EVENTS_BYTES : FRAMES_BYTES);
    if (made)
        made = out_make(&c->python, c, 2, &c->rings[EVENTS_PYTHON]) && (c->rx = rx_make(c)) && (c->tx = tx_make(c));
    if (!made) {
        core_free(c);
        return NULL;
    }
    return c;
}

void core_free(core *c)
{
    while (c->sessions)
        session_close(c, c->sessions);
    rx_free(c->rx);
    tx_free(c->tx);
    out_free(&c->python);
    table_free(c);
    for (int place = 0; place < RINGS; place++)
        free(c->rings[place].buffer);
    if (c->wake >= 0)
        close(c->wake);
    if (c->bell >= 0)
        close(c->bell);
    pthread_rwlock_destroy(&c->lock);
    free(c);
}

int core_wake_fd(core *c) { return c->wake; }

void core_wake(core *c, ring *one, ring *other)
{
    uint64_t bell = 1;
    if (!one->rang && !other->rang)
        return;
    one->rang = other->rang = false;
    if (write(c->wake, &bell, sizeof bell) < 0 && errno != EAGAIN)
        count(c->counts, CORE_NOT_TO_PYTHON, 1);
}

void core_socket(core *c, int v6, int fd, int df_fd)
{
    int level = v6 ? IPPROTO_IPV6 : IPPROTO_IP, option = v6 ? IPV6_MTU_DISCOVER : IP_MTU_DISCOVER, on = 1;
    /* PROBE ignores the kernel's cached path MTU, which would block larger probes for ten minutes. */
    int with = v6 ? IPV6_PMTUDISC_PROBE : IP_PMTUDISC_PROBE;
    int without = v6 ? IPV6_PMTUDISC_DONT : IP_PMTUDISC_DONT;
    setsockopt(fd, level, option, &without, sizeof without);
    setsockopt(df_fd, level, option, &with, sizeof with);
    if (setsockopt(fd, SOL_UDP_, UDP_GRO, &on, sizeof on) | setsockopt(df_fd, SOL_UDP_, UDP_GRO, &on, sizeof on))
        c->counts[NO_RECEIVE_OFFLOAD] = 1;
    c->udp[v6 ? 1 : 0][0] = fd;
    c->udp[v6 ? 1 : 0][1] = df_fd;
}

static void ring_bell(core *c)
{
    uint64_t once = 1;
    if (write(c->bell, &once, sizeof once) < 0)
        count(c->counts, RECEIVE_ERROR, 1);
}

void core_tap(core *c, int fd, int merge_udp)
{
    c->merge_udp = merge_udp;
    __atomic_store_n(&c->tap, fd, __ATOMIC_RELEASE);
    ring_bell(c);
}

void core_stop(core *c)
{
    __atomic_store_n(&c->stopping, true, __ATOMIC_RELEASE);
    ring_bell(c);
}

static uint64_t carried(core *c)
{
    return core_count(c, CORE_SENT) + core_count(c, CORE_INJECTED) + core_count(c, CORE_RELAYED);
}

static uint64_t exactly_now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (uint64_t)time.tv_sec * UINT64_C(1000000000) + (uint64_t)time.tv_nsec;
}

/* `soon`: how many times in a row something arrived shortly after the last. Polling in vain resets it. */
static int await(struct pollfd *wanted, nfds_t number, uint32_t *soon)
{
    uint64_t begun = exactly_now();
    while (*soon >= OFTEN) {
        int ready = poll(wanted, number, 0);
        if (ready)
            return ready;
        if (exactly_now() - begun > SOON)
            *soon = 0;
        sched_yield();
    }
    int ready = poll(wanted, number, -1);
    *soon = exactly_now() - begun > SOON ? 0 : *soon + 1;
    return ready;
}

void core_run(core *c, int loops)
{
    uint64_t before = 0;
    uint32_t soon = 0;
    struct pollfd wanted[6] = {{c->bell, POLLIN, 0}};
    int number = 1 + (loops & RUN_RX ? rx_sockets(c, wanted + 1) : 0), left = 0;
    for (;;) {
        int tap = loops & RUN_TX ? __atomic_load_n(&c->tap, __ATOMIC_ACQUIRE) : -1;
        /* A device that is down or deleted is always readable: leave it out, and try it once in each turn. */
        wanted[number] = (struct pollfd){left < 0 ? -1 : tap, POLLIN, 0};
        uint64_t after = carried(c);
        soon = after - before > FEW ? 0 : soon;
        before = after;
        int ready = left ? poll(wanted, (nfds_t)number + 1, left < 0 ? PAUSE_MS : 0)
                         : await(wanted, (nfds_t)number + 1, &soon);
        if (ready < 0 && errno != EINTR)
            return;
        if (ready > 0 && wanted[0].revents) {
            uint64_t rung;
            /* The eventfd stays readable, so that the other loop stops as well. */
            if (__atomic_load_n(&c->stopping, __ATOMIC_ACQUIRE))
                return;
            if (read(c->bell, &rung, sizeof rung) < 0 && errno != EAGAIN)
                return;
        }
        int came = ready > 0 && number > 1 ? rx_step(c, wanted + 1, number - 1) : 0;
        /* A frame put on the bridge is usually answered at once. */
        if (tap >= 0 && (left || came || wanted[number].revents))
            left = core_step_tx(c);
    }
}

uint64_t core_count(core *c, int which) { return __atomic_load_n(&c->counts[which], __ATOMIC_RELAXED); }

uint64_t now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &time);
    return (uint64_t)time.tv_sec * UINT64_C(1000000000) + (uint64_t)time.tv_nsec;
}
