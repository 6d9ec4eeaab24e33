/* Internet checksums (RFC 1071), added in 32-bit words, two at once.
 *
 * Two words are added as one of 64 bits. The upper words are also added separately, which gives the sum of the lower
 * ones despite carries. Vectors have 16 bytes, which all CPUs support; the compiler splits wider ones through memory.
 */
#include <arpa/inet.h>

#include "core.h"

typedef uint64_t vector __attribute__((vector_size(16)));

/* Add `size` bytes to a sum, and copy them to `to` unless that is NULL. */
static inline __attribute__((always_inline)) uint64_t add_words(
    uint64_t start, uint8_t *to, const uint8_t *at, size_t size)
{
    vector all = {0}, high = {0}, words;
    size_t whole = size / sizeof words * sizeof words;
    _Pragma("GCC unroll 4") for (size_t done = 0; done < whole; done += sizeof words) {
        memcpy(&words, at + done, sizeof words);
        if (to)
            memcpy(to + done, &words, sizeof words);
        all += words;
        high += words >> 32;
    }
    all += high - (high << 32);
    uint64_t total = all[0] + all[1];
    if (to)
        memcpy(to + whole, at + whole, size - whole);
    for (at += whole, size -= whole; size >= 4; size -= 4, at += 4) {
        uint32_t word;
        memcpy(&word, at, sizeof word);
        total += word;
    }
    uint32_t rest = 0;
    memcpy(&rest, at, size);
    /* Below 2^53; `start` is folded first, so nothing overflows. */
    return (start & 0xffffffff) + (start >> 32) + total + rest;
}

uint64_t csum_partial(uint64_t start, const void *from, size_t size) { return add_words(start, NULL, from, size); }

uint64_t csum_copy(uint64_t start, uint8_t *to, const uint8_t *from, size_t size)
{
    return add_words(start, to, from, size);
}

uint16_t csum_fold(uint64_t total)
{
    total = (total & 0xffffffff) + (total >> 32);
    total = (total & 0xffffffff) + (total >> 32);
    total = (total & 0xffff) + (total >> 16);
    total = (total & 0xffff) + (total >> 16);
    return (uint16_t)total;
}

uint64_t csum_pseudo_header(const uint8_t *ip, bool v6, uint8_t protocol, uint32_t size)
{
    uint64_t total = v6 ? csum_partial(0, ip + 8, 32) : csum_partial(0, ip + 12, 8);
    return total + htonl(size) + htons(protocol);
}
