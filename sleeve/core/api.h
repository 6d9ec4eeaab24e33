/* The C extension's interface to Python, read by cffi: plain declarations without preprocessor conditions.
 *
 * Peer names are 48-bit numbers, as in Python. A `const uint8_t *` without a length points to a MAC address (6 bytes),
 * an IP address (16; IPv4 in the first four) or a key (32). Python's main thread makes all calls except core_run.
 */

/* Counters of a session. */
enum {
    FRAMES_OUT, DATAGRAMS_OUT, BYTES_OUT, FRAMES_IN, DATAGRAMS_IN, BYTES_IN, REPLAYED, MALFORMED, TOO_BIG_FOR_DATAGRAM,
    AWAITING_CONTACT, OVER_PATH_MTU, SEND_QUEUE_FULL, NO_BUFFERS, REFUSED_BY_FIREWALL, NETWORK_UNREACHABLE,
    HOST_UNREACHABLE, CONNECTION_REFUSED, NETWORK_DOWN, INVALID_ADDRESS, ADDRESS_NOT_AVAILABLE, SEND_ERROR,
    FOREIGN_ADDRESS, MARKED_NOT_ECT,
    SESSION_COUNTS
};

/* Counters that belong to no session. */
enum {
    UNKNOWN_SENDER, RECEIVE_ERROR, NO_RECEIVE_OFFLOAD, NO_SEND_OFFLOAD, TAP_READ_ERROR, TAP_WRITE_ERROR, TAP_MALFORMED,
    TAP_QUEUE_FULL, CORE_LOCAL, CORE_SENT, CORE_FLOODED, CORE_RELAYED, CORE_INJECTED, CORE_MERGED, CORE_TO_PYTHON,
    CORE_NOT_TO_PYTHON, DUPLICATE_FLOOD, REVERSE_PATH,
    CORE_COUNTS
};

/* Kinds of records in the rings, and the rings in the order in which Python empties them. */
enum { CAPTURED, RECEIVED, SPECIAL, PATH_MTU, SEND_STATUS, BAD_DATAGRAM, DIVERTED, ACTIVITY, KEEPALIVE };
enum { EVENTS_PYTHON, EVENTS_TX, EVENTS_RX, FRAMES_TX, FRAMES_RX, RINGS };

/* The bits of a session's activity. Special frames and looped probes set none. */
enum { FRAME_SENT = 1, FRAME_RECEIVED = 2, FRAME_UNICAST = 4 };

/* Loops to run in one thread. */
enum { RUN_TX = 1, RUN_RX = 2 };

/* Errors of a datagram. */
enum { TOO_SHORT = 1, DECRYPTION_FAILED, TRAILING_GARBAGE, FRAME_TRUNCATED, NOT_FROM_PEER };

typedef struct core core;
typedef struct session session;

/* An upcall to Python: an event, followed by `length` bytes of frame. */
typedef struct {
    uint32_t size;
    uint32_t length;
    uint64_t source;
    uint64_t destination;
    uint32_t serial;
    uint32_t kind;
    uint32_t value;
    uint32_t detail;
    uint64_t number;
    uint32_t family;
    uint32_t port;
    uint32_t scope;
    uint8_t address[16];
} record;

core *core_new(uint64_t ourself);
void core_free(core *);
int core_wake_fd(core *);
void core_set_sockets(core *, int v6, int fd, int df_fd);
/* Enclose every send on a socket, by any thread. Between these calls, its datagrams have this ECN field. */
void core_lock_socket(core *, int v6, int df, int ecn);
void core_unlock_socket(core *, int v6, int df);
/* Datagrams that begin with this token in place of a peer's name go to Python as they are. */
void core_set_token(core *, uint64_t token);
/* Arriving frames whose payload exceeds this go to Python. Call it before core_run. */
void core_set_bridge_mtu(core *, uint32_t mtu);
/* With -1, further frames stay in the TAP's queue, those that were read are still sent, and arriving ones go to Python. */
void core_set_tap(core *, int fd, int udp_gro);
void core_run(core *, int loops);
int core_step_tx(core *);
int core_step_rx(core *);
void core_stop(core *);
uint64_t core_count(core *, int which);
void core_flush(core *);

/* The types of libsodium's crypto_aead_aegis256_encrypt and crypto_aead_aegis256_decrypt. */
typedef int aegis_encrypt_function(
    uint8_t *ciphertext, unsigned long long *ciphertext_size, const uint8_t *plain, unsigned long long size,
    const uint8_t *associated, unsigned long long associated_size, const uint8_t *unused, const uint8_t *nonce,
    const uint8_t *key);
typedef int aegis_decrypt_function(
    uint8_t *plain, unsigned long long *plain_size, uint8_t *unused, const uint8_t *ciphertext, unsigned long long size,
    const uint8_t *associated, unsigned long long associated_size, const uint8_t *nonce, const uint8_t *key);
/* Whether libsodium uses the processor's AES instructions. Without them, AEGIS is slower than secretbox. */
int core_has_aes_instructions(void);
/* Call once, before any session encrypts with `aegis`. */
void core_enable_aegis(aegis_encrypt_function *, aegis_decrypt_function *);
/* `uid` identifies the connection. Heartbeats that carry it are accepted from any address. */
session *session_new(
    core *, uint32_t serial, uint64_t peer, uint64_t uid, const uint8_t *key, int outbound, int aegis);
void session_close(core *, session *);
/* The steps of rekeying: accept the next key too; encrypt with it and still accept the previous one; forget that. */
void session_new_key(core *, session *, const uint8_t *key);
void session_use_key(core *, session *);
void session_forget_key(core *, session *);
/* Call before session_listen if the peer marks flooded unicast (docs/protocol/relays.md). */
void session_expect_flood_marks(session *);
/* Call before session_listen if the peer passes congestion marks on (RFC 6040's normal mode). */
void session_enable_ecn(session *);
/* Call before session_listen, on a session with `aegis`, if its largest datagrams are to use secretbox. */
void session_enable_short_tags(session *);
/* Whether frames give their ECN field to the outer header. */
void session_copy_ecn(core *, session *, int copies);
/* A guest's frames go to Python, except plain packets from these addresses of 4 and 16 bytes. Either may be NULL. */
void session_confine(core *, session *, int is_guest, const uint8_t *ipv4, const uint8_t *ipv6);
void session_listen(core *, session *);
void session_set_remote(core *, session *, int v6, const uint8_t *address, int port, uint32_t scope);
void session_set_source(core *, session *, int v6, const uint8_t *address);
void session_set_limits(core *, session *, uint32_t max_payload, uint32_t mtu, int fragments_pass);
void session_send(
    core *, session *, uint64_t source, uint64_t destination, const uint8_t *frame, uint32_t size, int df);
void session_send_alone(
    core *, session *, uint64_t source, uint64_t destination, const uint8_t *frame, uint32_t size, int df);
/* Send a datagram of one byte. The peer gets a record of the kind KEEPALIVE with that value. */
void session_send_keepalive(core *, session *, uint8_t number);
uint64_t session_count(session *, int which);
/* Seconds since the last heartbeat from the peer's address; negative if there was none. */
double session_heartbeat_age(session *);
/* The activity since the last call. If there was none, the next frame causes a record of the kind ACTIVITY. */
int session_take_activity(session *);

record *ring_next(core *, int ring);
uint8_t *ring_frame(record *);
void ring_done(core *, int ring);

void table_begin(core *, uint32_t peers);
/* `upstream`: the neighbour from which frames of this peer are accepted; 0 for none. Its floods are dropped until
 * `hold_down_until`, in seconds of the monotonic clock. */
void table_add_peer(core *, uint64_t peer, session *hop, uint64_t upstream, double hold_down_until);
void table_commit(core *);
void table_set_hop(core *, uint64_t peer, session *hop);
/* Write up to `room` peers to which frames from the TAP have taken a relay since the last call. Returns their number. */
uint32_t table_take_relayed(core *, uint64_t *peers, uint32_t room);
void table_set_flood(core *, uint64_t source, session **hops, uint32_t count);
void table_clear_flood(core *, uint64_t source);
void table_set_mac(core *, const uint8_t *mac, uint64_t owner);
void table_remove_mac(core *, const uint8_t *mac);
double table_last_seen(core *, const uint8_t *mac);

/* --- How a loop waits for input (pacing.c). The loops call these themselves; Python only tests them. --- */

enum { BUSY_POLL_NS = 250000, TAP_PAUSE_NS = 75000 };
enum { WAIT_SLEEP, WAIT_POLL, WAIT_PAUSE };

typedef struct {
    uint64_t sample_start, captured, injected;
    uint32_t streak;
    bool moderating;
    /* The turns since the last batch, and whether the next turn reads only one frame from each input. */
    uint64_t single_turns;
    bool reads_singly;
} pacer;

/* Choose the next wait, by the frames since the last call: read from the TAP, written to it, and forwarded in all. */
int pacer_choose_wait(pacer *, uint64_t now, uint64_t captured, uint64_t injected, uint64_t forwarded);
/* Record how long WAIT_SLEEP or WAIT_POLL took. */
void pacer_record_wait(pacer *, uint64_t waited_ns);
