/* The forwarding table: the peer behind a MAC address, the session to each peer, the next hops of each peer's floods.
 *
 * Python writes, the loops read. Both hash tables use open addressing, have a power of two as size, and stay half
 * empty. The peers are always replaced as a whole, so no frame sees a partial change. Containers choose their MAC
 * addresses, so the hash (libsodium's SipHash) has a secret key against hash flooding.
 */
#include <sodium.h>
#include <stdlib.h>

#include "core.h"

enum { FREE, OCCUPIED, TOMBSTONE };

/* The keyed hash of a MAC address or peer name. */
static uint32_t hash48(const core *c, uint64_t value)
{
    uint64_t hash;
    crypto_shorthash((uint8_t *)&hash, (const uint8_t *)&value, sizeof value, (const uint8_t *)c->hash_key);
    return (uint32_t)hash;
}

/* --- peers --- */

static peer_row *probe_peer_rows(const core *c, peer_row *rows, uint32_t mask, uint64_t name)
{
    for (uint32_t at = hash48(c, name) & mask;; at = (at + 1) & mask)
        if (!rows[at].used || rows[at].name == name)
            return &rows[at];
}

peer_row *peer_find(core *c, uint64_t name)
{
    if (c->table.peers == NULL)
        return NULL;
    peer_row *row = probe_peer_rows(c, c->table.peers, c->table.peer_mask, name);
    return row->used ? row : NULL;
}

static void free_peer_rows(peer_row *rows, uint32_t mask)
{
    for (uint32_t at = 0; rows && at <= mask; at++)
        free(rows[at].flood);
    free(rows);
}

static uint32_t mask_for(uint32_t entries)
{
    uint32_t size = 16;
    while (size < 2 * (entries + 1))
        size *= 2;
    return size - 1;
}

/* Move the rows to a new hash table. Returns false if there is no memory. */
static bool rehash_peers(core *c, uint32_t mask)
{
    tables *t = &c->table;
    peer_row *rows = calloc(mask + 1, sizeof *rows);
    if (rows == NULL)
        return false;
    for (uint32_t at = 0; t->peers && at <= t->peer_mask; at++)
        if (t->peers[at].used)
            *probe_peer_rows(c, rows, mask, t->peers[at].name) = t->peers[at];
    free(t->peers);
    t->peers = rows;
    t->peer_mask = mask;
    return true;
}

/* Find or add a peer's row: sessions may begin before Python has written the first list of peers. */
static peer_row *ensure_peer_row(core *c, uint64_t name)
{
    tables *t = &c->table;
    bool full = t->peers == NULL || 2 * (t->peer_count + 1) > t->peer_mask + 1;
    if (full && !rehash_peers(c, mask_for(2 * t->peer_count + 8)))
        return NULL;
    peer_row *row = probe_peer_rows(c, t->peers, t->peer_mask, name);
    if (!row->used) {
        row->used = true;
        row->name = name;
        t->peer_count++;
    }
    return row;
}

void table_begin(core *c, uint32_t peers)
{
    tables *t = &c->table;
    t->staged_mask = mask_for(peers + c->open_sessions);
    t->staged = calloc(t->staged_mask + 1, sizeof *t->staged);
}

void table_add_peer(core *c, uint64_t name, session *hop, uint64_t upstream, double hold_down_until)
{
    tables *t = &c->table;
    if (t->staged == NULL)
        return;
    peer_row *row = probe_peer_rows(c, t->staged, t->staged_mask, name);
    row->used = row->known = true;
    row->name = name;
    row->hop = hop;
    row->upstream = upstream;
    row->hold_down_until = (uint64_t)(hold_down_until * 1e9);
}

void table_commit(core *c)
{
    tables *t = &c->table;
    if (t->staged == NULL)
        return;
    pthread_rwlock_wrlock(&c->lock);
    peer_row *old = t->peers;
    uint32_t old_mask = t->peer_mask;
    t->peers = t->staged;
    t->peer_mask = t->staged_mask;
    t->staged = NULL;
    for (session *s = c->sessions; s; s = s->next) {
        if (!s->listening)
            continue;
        peer_row *row = probe_peer_rows(c, t->peers, t->peer_mask, s->peer);
        row->used = true;
        row->name = s->peer;
        row->link = s;
    }
    t->peer_count = 0;
    for (uint32_t at = 0; at <= t->peer_mask; at++)
        t->peer_count += t->peers[at].used;
    pthread_rwlock_unlock(&c->lock);
    free_peer_rows(old, old_mask);
}

void table_set_hop(core *c, uint64_t name, session *hop)
{
    pthread_rwlock_wrlock(&c->lock);
    peer_row *row = peer_find(c, name);
    if (row && row->known)
        row->hop = hop;
    pthread_rwlock_unlock(&c->lock);
}

uint32_t table_take_relayed(core *c, uint64_t *names, uint32_t room)
{
    tables *t = &c->table;
    uint32_t count = 0;
    for (uint32_t at = 0; t->peers && at <= t->peer_mask && count < room; at++) {
        if (__atomic_load_n(&t->peers[at].relayed, __ATOMIC_RELAXED)) {
            __atomic_store_n(&t->peers[at].relayed, false, __ATOMIC_RELAXED);
            names[count++] = t->peers[at].name;
        }
    }
    return count;
}

void table_set_flood(core *c, uint64_t source, session **hops, uint32_t hop_count)
{
    session **copy = malloc((hop_count ? hop_count : 1) * sizeof *copy);
    if (copy == NULL)
        return;
    if (hop_count)
        memcpy(copy, hops, hop_count * sizeof *copy);
    pthread_rwlock_wrlock(&c->lock);
    peer_row *row = peer_find(c, source);
    session **old = copy;
    if (row && row->known) {
        old = row->flood;
        row->flood = copy;
        row->flood_count = hop_count;
        row->flooding = true;
    }
    pthread_rwlock_unlock(&c->lock);
    free(old);
}

void table_clear_flood(core *c, uint64_t source)
{
    pthread_rwlock_wrlock(&c->lock);
    peer_row *row = peer_find(c, source);
    if (row)
        row->flooding = false;
    pthread_rwlock_unlock(&c->lock);
}

/* --- MACs --- */

static mac_row *probe_mac_rows(const core *c, mac_row *rows, uint32_t mask, uint64_t mac, bool insert)
{
    mac_row *tombstone = NULL;
    for (uint32_t at = hash48(c, mac) & mask;; at = (at + 1) & mask) {
        mac_row *row = &rows[at];
        if (row->state == OCCUPIED && row->mac == mac)
            return row;
        if (row->state == TOMBSTONE && tombstone == NULL)
            tombstone = row;
        if (row->state == FREE)
            return insert ? (tombstone ? tombstone : row) : NULL;
    }
}

mac_row *mac_find(core *c, const uint8_t *mac)
{
    return c->table.macs ? probe_mac_rows(c, c->table.macs, c->table.mac_mask, get48(mac), false) : NULL;
}

static bool rehash_macs(core *c)
{
    tables *t = &c->table;
    uint32_t occupied = 0;
    for (uint32_t at = 0; t->macs && at <= t->mac_mask; at++)
        occupied += t->macs[at].state == OCCUPIED;
    uint32_t mask = mask_for(2 * occupied + 64);
    mac_row *rows = calloc(mask + 1, sizeof *rows);
    if (rows == NULL)
        return false;
    for (uint32_t at = 0; t->macs && at <= t->mac_mask; at++)
        if (t->macs[at].state == OCCUPIED)
            *probe_mac_rows(c, rows, mask, t->macs[at].mac, true) = t->macs[at];
    free(t->macs);
    t->macs = rows;
    t->mac_mask = mask;
    t->mac_used = occupied;
    return true;
}

void table_set_mac(core *c, const uint8_t *mac, uint64_t owner)
{
    tables *t = &c->table;
    pthread_rwlock_wrlock(&c->lock);
    if ((t->macs && 2 * (t->mac_used + 1) <= t->mac_mask) || rehash_macs(c)) {
        mac_row *row = probe_mac_rows(c, t->macs, t->mac_mask, get48(mac), true);
        if (row->state == FREE)
            t->mac_used++;
        *row = (mac_row){.mac = get48(mac), .owner = owner, .state = OCCUPIED};
    }
    pthread_rwlock_unlock(&c->lock);
}

void table_remove_mac(core *c, const uint8_t *mac)
{
    pthread_rwlock_wrlock(&c->lock);
    mac_row *row = mac_find(c, mac);
    if (row)
        row->state = TOMBSTONE;
    pthread_rwlock_unlock(&c->lock);
}

double table_last_seen(core *c, const uint8_t *mac)
{
    pthread_rwlock_rdlock(&c->lock);
    mac_row *row = mac_find(c, mac);
    uint64_t seen = row ? __atomic_load_n(&row->last_seen, __ATOMIC_RELAXED) : 0;
    pthread_rwlock_unlock(&c->lock);
    return (double)seen / 1e9;
}

void table_free(core *c)
{
    free_peer_rows(c->table.peers, c->table.peer_mask);
    free_peer_rows(c->table.staged, c->table.staged_mask);
    free(c->table.macs);
}

/* --- sessions --- */

session *session_new(
    core *c, uint32_t serial, uint64_t peer, uint64_t uid, const uint8_t *key, int outbound, int aegis)
{
    session *s = calloc(1, sizeof *s);
    if (s == NULL)
        return NULL;
    s->serial = serial;
    s->peer = peer;
    s->uid = uid;
    s->encrypted = key != NULL;
    s->header_size = PLAIN_HEADER;
    s->max_payload = MAX_PAYLOAD;
    s->mtu = UNKNOWN_MTU;
    s->outbound = outbound;
    if (key) {
        s->aegis = aegis;
        s->header_size = aegis ? AEGIS_HEADER : SEALED_HEADER;
        s->trailer_size = aegis ? AEGIS_TRAILER : 0;
        s->keys = cipher_keys(s, key);
    }
    pthread_rwlock_wrlock(&c->lock);
    s->next = c->sessions;
    c->sessions = s;
    c->open_sessions++;
    pthread_rwlock_unlock(&c->lock);
    return s;
}

void session_new_key(core *c, session *s, const uint8_t *key)
{
    pthread_rwlock_wrlock(&c->lock);
    if (s->encrypted) {
        s->other_keys = cipher_keys(s, key);
        s->rekeying = true;
    }
    pthread_rwlock_unlock(&c->lock);
}

void session_use_key(core *c, session *s)
{
    pthread_rwlock_wrlock(&c->lock);
    if (s->rekeying) {
        session_keys previous = s->keys;
        s->keys = s->other_keys;
        s->other_keys = previous;
        sodium_memzero(&previous, sizeof previous);
    }
    pthread_rwlock_unlock(&c->lock);
}

void session_forget_key(core *c, session *s)
{
    pthread_rwlock_wrlock(&c->lock);
    s->rekeying = false;
    sodium_memzero(&s->other_keys, sizeof s->other_keys);
    pthread_rwlock_unlock(&c->lock);
}

void session_close(core *c, session *s)
{
    pthread_rwlock_wrlock(&c->lock);
    for (session **at = &c->sessions; *at; at = &(*at)->next)
        if (*at == s) {
            *at = s->next;
            c->open_sessions--;
            break;
        }
    for (uint32_t at = 0; c->table.peers && at <= c->table.peer_mask; at++) {
        peer_row *row = &c->table.peers[at];
        if (row->link == s)
            row->link = NULL;
        if (row->hop == s)
            row->hop = NULL;
        for (uint32_t i = 0; row->flooding && i < row->flood_count; i++)
            if (row->flood[i] == s)
                row->flooding = false;
    }
    outbox_forget(&c->python, s);
    rx_forget(c->rx, s);
    tx_forget(c->tx, s);
    pthread_rwlock_unlock(&c->lock);
    window_free(&s->windows[0]);
    window_free(&s->windows[1]);
    sodium_memzero(s, sizeof *s);
    free(s);
}

void session_expect_flood_marks(session *s) { s->marks_floods = true; }

void session_enable_ecn(session *s) { s->uses_ecn = true; }

void session_copy_ecn(core *c, session *s, int copies)
{
    pthread_rwlock_wrlock(&c->lock);
    s->copies_ecn = copies;
    pthread_rwlock_unlock(&c->lock);
}

void session_confine(core *c, session *s, int is_guest, const uint8_t *ipv4, const uint8_t *ipv6)
{
    pthread_rwlock_wrlock(&c->lock);
    s->is_guest = is_guest;
    if ((s->has_guest_ipv4 = ipv4 != NULL))
        memcpy(s->guest_ipv4, ipv4, sizeof s->guest_ipv4);
    if ((s->has_guest_ipv6 = ipv6 != NULL))
        memcpy(s->guest_ipv6, ipv6, sizeof s->guest_ipv6);
    pthread_rwlock_unlock(&c->lock);
}

void session_listen(core *c, session *s)
{
    pthread_rwlock_wrlock(&c->lock);
    peer_row *row = ensure_peer_row(c, s->peer);
    if (row) {
        if (row->link)
            row->link->listening = false;
        row->link = s;
        s->listening = true;
    }
    pthread_rwlock_unlock(&c->lock);
}

void session_set_remote(core *c, session *s, int v6, const uint8_t *address, int port, uint32_t scope)
{
    struct sockaddr_storage remote = {0};
    struct sockaddr_in *ipv4 = (struct sockaddr_in *)&remote;
    struct sockaddr_in6 *ipv6 = (struct sockaddr_in6 *)&remote;
    if (v6) {
        ipv6->sin6_family = AF_INET6;
        ipv6->sin6_port = htons((uint16_t)port);
        ipv6->sin6_scope_id = scope;
        memcpy(&ipv6->sin6_addr, address, 16);
    } else {
        ipv4->sin_family = AF_INET;
        ipv4->sin_port = htons((uint16_t)port);
        memcpy(&ipv4->sin_addr, address, 4);
    }
    pthread_rwlock_wrlock(&c->lock);
    s->remote = remote;
    s->remote_size = v6 ? sizeof *ipv6 : sizeof *ipv4;
    s->v6 = v6;
    s->has_remote = true;
    s->has_source = false;
    s->heartbeat_at = 0;
    pthread_rwlock_unlock(&c->lock);
}

void session_set_source(core *c, session *s, int v6, const uint8_t *address)
{
    pthread_rwlock_wrlock(&c->lock);
    if (s->v6 == (v6 != 0)) {
        memcpy(s->source_address, address, v6 ? 16 : 4);
        s->has_source = true;
    }
    pthread_rwlock_unlock(&c->lock);
}

void session_set_limits(core *c, session *s, uint32_t max_payload, uint32_t mtu, int fragments_pass)
{
    pthread_rwlock_wrlock(&c->lock);
    s->max_payload = max_payload;
    s->mtu = mtu;
    s->fragments_pass = fragments_pass;
    pthread_rwlock_unlock(&c->lock);
}

uint64_t session_count(session *s, int counter) { return __atomic_load_n(&s->counts[counter], __ATOMIC_RELAXED); }

double session_heartbeat_age(session *s)
{
    uint64_t received_at = __atomic_load_n(&s->heartbeat_at, __ATOMIC_RELAXED), at = coarse_time_ns();
    return received_at ? (double)(at - received_at) / 1e9 : -1;
}
