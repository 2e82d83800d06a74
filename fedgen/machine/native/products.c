#include "products.h"

#include <string.h>

#include "vectors.h"

// Columns that are copied to where all rows of them stay in the cache, and how many such parts are added in float32:
// each of the eight sums of a product has CHUNK * PARTS / LANES numbers, and three more additions join them. That is
// fewer than PIECE in fedgen/aggregation/distance_bounds.py.
#define CHUNK 256
#define PARTS 7

// Numbers in a line of the cache.
#define LINE 16

// Rows on both sides of a tile: 4 x 3 sums fill 12 of the 16 registers of AVX2.
#define DOWN 4
#define ACROSS 3

static long whole(int64_t n) { return (n + DOWN * ACROSS - 1) / (DOWN * ACROSS) * (DOWN * ACROSS); }

static long tiles(int64_t n) { return whole(n) / DOWN * (whole(n) / ACROSS); }

int64_t products_memory(int64_t n) { return whole(n) * CHUNK + tiles(n) * DOWN * ACROSS * LANES; }

// sums[DOWN][ACROSS] += the products of DOWN rows a and ACROSS rows b.
INLINE void add_tile(const float *a, const float *b, long width, float *sums) {
  floats found[DOWN][ACROSS];
#pragma GCC unroll 4
  for (int i = 0; i < DOWN; i++)
#pragma GCC unroll 3
    for (int j = 0; j < ACROSS; j++) found[i][j] = load(sums + (i * ACROSS + j) * LANES);
  for (long k = 0; k < width; k += LANES) {
    floats x[DOWN];
#pragma GCC unroll 4
    for (int i = 0; i < DOWN; i++) x[i] = load(a + i * CHUNK + k);
#pragma GCC unroll 3
    for (int j = 0; j < ACROSS; j++) {
      const floats y = load(b + j * CHUNK + k);
#pragma GCC unroll 4
      for (int i = 0; i < DOWN; i++) found[i][j] = fused(x[i], y, found[i][j]);
    }
  }
#pragma GCC unroll 4
  for (int i = 0; i < DOWN; i++)
#pragma GCC unroll 3
    for (int j = 0; j < ACROSS; j++) store(sums + (i * ACROSS + j) * LANES, found[i][j]);
}

// gram[n][n] += what the eight sums of each product make together, which then begin anew.
static void gather(long n, float *sums, double *gram) {
  for (long i = 0; i < n; i += DOWN)
    for (long j = i / ACROSS * ACROSS; j < n; j += ACROSS)
      for (long k = 0; k < DOWN * ACROSS; k++, sums += LANES) {
        const long down = i + k / ACROSS, across = j + k % ACROSS;
        const float *x = sums;
        if (down < n && across < n)
          gram[down * n + across] += ((x[0] + x[4]) + (x[2] + x[6])) + ((x[1] + x[5]) + (x[3] + x[7]));
        memset(sums, 0, LANES * sizeof(float));
      }
}

// The next `width` columns of x, and zeros up to a multiple of LANES; returns that.
KERNEL static long copy(int64_t n, long width, const float *rows, int64_t stride, const float *centre, float *to) {
  const long full = (width + LANES - 1) / LANES * LANES;
  for (long i = 0; i < n; i++, rows += stride, to += CHUNK) {
    if (centre)
      for (long k = 0; k < width; k++) to[k] = rows[k] - centre[k];
    else
      memcpy(to, rows, width * sizeof(float));
    for (long k = width; k < full; k++) to[k] = 0;
  }
  return full;
}

// Numbers that will be copied next: the memory works while the processor does.
INLINE void fetch(const float *from, long width) {
  for (long k = 0; k < width; k += LINE) __builtin_prefetch(from + k);
}

KERNEL void products(int64_t n, int64_t columns, const float *rows, int64_t stride, const float *centre, float *memory,
                     double *gram) {
  float *const all_sums = memory + whole(n) * CHUNK;
  memset(gram, 0, n * n * sizeof(double));
  memset(memory, 0, products_memory(n) * sizeof(float));
  for (long first = 0, part = 1; first < columns; first += CHUNK, part++) {
    const long left = columns - first < CHUNK ? columns - first : CHUNK;
    const long width = copy(n, left, rows + first, stride, centre ? centre + first : 0, memory);
    const long behind = columns - first - left, next = behind < CHUNK ? behind : CHUNK;
    float *sums = all_sums;
    long row = 0;
    for (long i = 0; i < n; i += DOWN)
      for (long j = i / ACROSS * ACROSS; j < n; j += ACROSS, sums += DOWN * ACROSS * LANES, row++) {
        if (row < n) fetch(rows + row * stride + first + CHUNK, next);
        add_tile(memory + i * CHUNK, memory + j * CHUNK, width, sums);
      }
    if (part % PARTS == 0 || first + left == columns) gather(n, all_sums, gram);
  }
  for (long i = 0; i < n; i++)
    for (long j = 0; j < i; j++) gram[i * n + j] = gram[j * n + i];
}
