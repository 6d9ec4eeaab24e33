/* Decrypts AEGIS-256 datagrams with the processor's AES instructions; libsodium encrypts them (cipher.c).
 *
 * Datagrams have a 128-bit tag. libsodium verifies only the 256-bit tag and releases no plaintext without it, so it
 * cannot decrypt them. The sequence number is the nonce; each direction of a session has a key that is used for nothing
 * else. Source: draft-irtf-cfrg-aegis-aead, "AEGIS-256".
 */
#include <sodium.h>

#include "core.h"

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>
#define HERE __attribute__((target("aes,avx")))
#define AES_ROUND(from, key) ((block)_mm_aesenc_si128((__m128i)(from), (__m128i)(key)))
#elif defined(__aarch64__) && defined(__GNUC__)
#include <arm_neon.h>
#include <asm/hwcap.h>
#include <sys/auxv.h>
#define HERE __attribute__((target("+crypto")))
#define AES_ROUND(from, key) ((block)vaesmcq_u8(vaeseq_u8((uint8x16_t)(from), vdupq_n_u8(0))) ^ (key))
#endif

bool aegis_works(void)
{
#if defined(__x86_64__) && defined(HERE)
    return __builtin_cpu_supports("aes") && __builtin_cpu_supports("avx");
#elif defined(HERE)
    return getauxval(AT_HWCAP) & HWCAP_AES;
#else
    return false;
#endif
}

#ifdef HERE

#define SIZE 16
#define PARTS 6

typedef uint8_t block __attribute__((vector_size(SIZE)));
typedef uint8_t block_anywhere __attribute__((vector_size(SIZE), aligned(1), may_alias));
typedef struct {
    block part[PARTS];
} state;

static const block FIBONACCI[2] = {
    {0x00, 0x01, 0x01, 0x02, 0x03, 0x05, 0x08, 0x0d, 0x15, 0x22, 0x37, 0x59, 0x90, 0xe9, 0x79, 0x62},
    {0xdb, 0x3d, 0x18, 0x55, 0x6d, 0xc2, 0x2f, 0xf1, 0x20, 0x11, 0x31, 0x42, 0x73, 0xb5, 0x28, 0xdd},
};

static inline HERE block get(const uint8_t *from) { return *(const block_anywhere *)from; }
static inline HERE void put(uint8_t *to, block b) { *(block_anywhere *)to = b; }

static inline HERE void absorb(state *s, block b)
{
    block last = s->part[PARTS - 1];
    _Pragma("GCC unroll 5") for (int place = PARTS - 1; place; place--)
        s->part[place] = AES_ROUND(s->part[place - 1], s->part[place]);
    s->part[0] = AES_ROUND(last, s->part[0] ^ b);
}

/* The keystream for the next block. */
static inline HERE block mask(const state *s)
{
    return s->part[1] ^ s->part[4] ^ s->part[5] ^ (s->part[2] & s->part[3]);
}

static inline HERE state begin(const uint8_t key[32], const uint8_t sequence[8])
{
    uint8_t nonce[SIZE] = {0};
    memcpy(nonce, sequence, 8);
    block first = get(key), second = get(key + SIZE), mixed = first ^ get(nonce);
    state s = {{mixed, second, FIBONACCI[1], FIBONACCI[0], first ^ FIBONACCI[0], second ^ FIBONACCI[1]}};
    for (int time = 0; time < 4; time++)
        absorb(&s, first), absorb(&s, second), absorb(&s, mixed), absorb(&s, second);
    return s;
}

static inline HERE block end(state *s, uint32_t size)
{
    uint64_t bits[2] = {0, UINT64_C(8) * size};
    block last = s->part[3] ^ get((const uint8_t *)bits);
    for (int time = 0; time < 7; time++)
        absorb(s, last);
    return s->part[0] ^ s->part[1] ^ s->part[2] ^ s->part[3] ^ s->part[4] ^ s->part[5];
}

HERE bool aegis_open(const uint8_t key[32], const uint8_t *datagram, uint32_t size, uint8_t *plain)
{
    const uint8_t *at = datagram + SEALED_HEAD;
    uint8_t right[TAG_SIZE];
    uint32_t length = size - SEALED_HEAD, left = length;
    state s = begin(key, datagram + NAME_SIZE);
    for (; left >= SIZE; left -= SIZE, at += SIZE, plain += SIZE) {
        block opened = get(at) ^ mask(&s);
        put(plain, opened);
        absorb(&s, opened);
    }
    if (left) {
        uint8_t rest[SIZE] = {0};
        memcpy(rest, at, left);
        put(rest, get(rest) ^ mask(&s));
        memset(rest + left, 0, SIZE - left);
        memcpy(plain, rest, left);
        absorb(&s, get(rest));
        sodium_memzero(rest, sizeof rest);
    }
    put(right, end(&s, length));
    if (crypto_verify_16(datagram + SEALED_HEAD - TAG_SIZE, right) == 0)
        return true;
    /* Unverified plaintext reveals the keystream of this sequence number, so it must not stay in memory. */
    sodium_memzero(plain - (length - left), length);
    sodium_memzero(right, sizeof right);
    return false;
}

#else

/* Never called: without AES instructions no session has an AEGIS key. */
bool aegis_open(const uint8_t key[32], const uint8_t *datagram, uint32_t size, uint8_t *plain)
{
    (void)key, (void)datagram, (void)size, (void)plain;
    return false;
}

#endif
