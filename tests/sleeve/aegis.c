/* `aegis KEY` decrypts datagrams with sleeve's C code, one hexadecimal line each, and prints whether the tag was right
 * and what the output buffer holds afterwards. Buffers have their exact size, for the address sanitizer. */
#include <sodium.h>
#include <stdio.h>
#include <stdlib.h>

#include "core.h"

int main(int argc, char **argv)
{
    static char text[2 * MAX_PAYLOAD + 2];
    uint8_t key[32];
    if (sodium_init() < 0 || argc != 2 || sodium_hex2bin(key, sizeof key, argv[1], 64, NULL, NULL, NULL))
        return 2;
    while (fgets(text, sizeof text, stdin)) {
        uint32_t size = (uint32_t)strlen(text) / 2;
        uint8_t *datagram = malloc(size), *plain = malloc(size - SEALED_HEADER);
        if (sodium_hex2bin(datagram, size, text, 2 * size, NULL, NULL, NULL))
            return 2;
        bool verified = aegis_open(key, datagram, size, plain);
        printf("%d:%s\n", verified, sodium_bin2hex(text, sizeof text, plain, size - SEALED_HEADER));
        free(datagram), free(plain);
    }
    return 0;
}
