/* Encrypts and decrypts datagrams with libsodium: NaCl's secretbox, or AEGIS-256 if both peers announce it.
 *
 * Both have the same layout: sender, sequence number, tag, ciphertext. Only the body is authenticated. The system's
 * libsodium has AEGIS-256 only from 1.0.19 on, so Python passes in the function of the copy that PyNaCl contains.
 * Source: docs/protocol/sleeve.md, "Encryption"; docs/protocol/extensions.md, "AEGIS".
 */
#include <sodium.h>

#include "core.h"

#define DIALER 0x80

static aegis_function *aegis_encrypt;

int core_enable_aegis(aegis_function *encrypt)
{
    aegis_encrypt = encrypt;
    return aegis_works();
}

session_keys cipher_keys(const session *s, const uint8_t key[32])
{
    session_keys keys;
    if (s->aegis) {
        /* Secretbox never computes these keys, since its inputs to HSalsa20 end in zeros. */
        uint8_t input[16] = {s->outbound ? DIALER : 0};
        memcpy(input + 1, "sleeve aegis256", sizeof input - 1);
        crypto_core_hsalsa20(keys.out, input, key, NULL);
        input[0] ^= DIALER;
        crypto_core_hsalsa20(keys.in, input, key, NULL);
    } else {
        memcpy(keys.out, key, sizeof keys.out);
        memcpy(keys.in, key, sizeof keys.in);
    }
    return keys;
}

static void write_box_nonce(uint8_t nonce[crypto_secretbox_NONCEBYTES], bool from_dialer, const uint8_t *datagram)
{
    memset(nonce, 0, crypto_secretbox_NONCEBYTES);
    nonce[0] = from_dialer ? DIALER : 0;
    memcpy(nonce + crypto_secretbox_NONCEBYTES - SEQUENCE_SIZE, datagram + NAME_SIZE, SEQUENCE_SIZE);
}

void cipher_seal(const session *s, uint64_t sequence, uint8_t *datagram, uint32_t size)
{
    uint8_t *body = datagram + SEALED_HEADER, *tag = body - TAG_SIZE, nonce[32] = {0};
    uint32_t length = size - SEALED_HEADER;
    put32(datagram + NAME_SIZE, (uint32_t)(sequence >> 32));
    put32(datagram + NAME_SIZE + 4, (uint32_t)sequence);
    if (s->aegis) {
        const uint8_t *long_tag = body + length;
        uint8_t short_tag[TAG_SIZE];
        memcpy(nonce, datagram + NAME_SIZE, SEQUENCE_SIZE);
        aegis_encrypt(body, NULL, body, length, NULL, 0, NULL, nonce, s->keys.out);
        /* libsodium appends the 256-bit tag. By the specification, the 128-bit tag is the XOR of its halves. */
        for (int i = 0; i < TAG_SIZE; i++)
            short_tag[i] = long_tag[i] ^ long_tag[TAG_SIZE + i];
        memcpy(tag, short_tag, TAG_SIZE);
    } else {
        write_box_nonce(nonce, s->outbound, datagram);
        crypto_secretbox_detached(body, tag, body, length, nonce, s->keys.out);
    }
}

bool cipher_open(const session *s, const session_keys *keys, const uint8_t *datagram, uint32_t size, uint8_t *plain)
{
    const uint8_t *body = datagram + SEALED_HEADER;
    uint8_t nonce[crypto_secretbox_NONCEBYTES];
    if (s->aegis)
        return aegis_open(keys->in, datagram, size, plain);
    write_box_nonce(nonce, !s->outbound, datagram);
    return crypto_secretbox_open_detached(plain, body, body - TAG_SIZE, size - SEALED_HEADER, nonce, keys->in) == 0;
}
