// Philox4x32-10 for fedgen/streams.py, whose function `philox` is the plain version.
#include <stdint.h>

// words[clients][blocks][4]: those of block b of client i are of the counter (first + b, client[i], round, purpose).
void philox(uint64_t seed, uint32_t round, uint32_t purpose, uint32_t first, int64_t clients, const int64_t *client,
            int64_t blocks, uint32_t *words) {
  for (int64_t i = 0; i < clients; i++)
    for (int64_t block = 0; block < blocks; block++) {
      uint32_t c0 = first + (uint32_t)block, c1 = (uint32_t)client[i], c2 = round, c3 = purpose;
      uint32_t k0 = (uint32_t)seed, k1 = (uint32_t)(seed >> 32);
      for (int time = 0; time < 10; time++) {
        const uint64_t p0 = UINT64_C(0xD2511F53) * c0, p1 = UINT64_C(0xCD9E8D57) * c2;
        c0 = (uint32_t)(p1 >> 32) ^ c1 ^ k0;
        c1 = (uint32_t)p1;
        c2 = (uint32_t)(p0 >> 32) ^ c3 ^ k1;
        c3 = (uint32_t)p0;
        k0 += 0x9E3779B9;
        k1 += 0xBB67AE85;
      }
      *words++ = c0;
      *words++ = c1;
      *words++ = c2;
      *words++ = c3;
    }
}
