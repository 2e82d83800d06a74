#include "matrices.h"

#include "vectors.h"

// Rows of `to` that a tile holds in registers: 6 x 16 sums fill 12 of the 16 registers of AVX2.
#define TILE 6

// Of the inner dimension at a time: so many rows of b, BLOCK columns wide, stay in the first-level cache.
#define DEPTH 256

// The arguments of `add_product` for one tile.
typedef struct {
  long k;
  factor a;
  const float *b, *from;
  float *to;
  long b_stride, from_stride, to_stride;
  float scale;
} tile;

// `rows` is a constant where this is called, so that the loops over it are unrolled and the sums stay in registers.
INLINE void fill(const int rows, const tile *tile) {
  const long down = tile->a.down, across = tile->a.across, b_stride = tile->b_stride;
  const float *a = tile->a.at, *b = tile->b;
  floats sums[TILE][2];
#pragma GCC unroll 6
  for (int i = 0; i < rows; i++) sums[i][0] = sums[i][1] = all(0);
  for (long left = tile->k; left > 0; left--, a += across, b += b_stride) {
    const floats first = load(b), second = load(b + LANES);
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
      const floats x = all(a[i * down]);
      sums[i][0] = fused(x, first, sums[i][0]);
      sums[i][1] = fused(x, second, sums[i][1]);
    }
  }
#pragma GCC unroll 6
  for (int i = 0; i < rows; i++) {
    const float *from = tile->from + i * tile->from_stride;
    float *to = tile->to + i * tile->to_stride;
    store(to, fused(all(tile->scale), sums[i][0], load(from)));
    store(to + LANES, fused(all(tile->scale), sums[i][1], load(from + LANES)));
  }
}

KERNEL static void fill_up_to(long rows, const tile *tile) {
  switch (rows) {
    case 1: fill(1, tile); break;
    case 2: fill(2, tile); break;
    case 3: fill(3, tile); break;
    case 4: fill(4, tile); break;
    case 5: fill(5, tile); break;
    default: fill(TILE, tile);
  }
}

KERNEL void add_product(long m, long n, long k, factor a, const float *b, long b_stride, const float *from,
                        long from_stride, float scale, float *to, long to_stride) {
  const long tiles = (m + TILE - 1) / TILE, tall = (m + tiles - 1) / tiles;  // 14 rows as 5, 5, 4 and not 6, 6, 2
  for (long first = 0; first < k; first += DEPTH) {
    const long depth = k - first < DEPTH ? k - first : DEPTH;
    // The longer side outside, so that what the inner loop reads again is small.
    const long outer = m > n ? m : n, outer_step = m > n ? tall : BLOCK;
    const long inner = m > n ? n : m, inner_step = m > n ? BLOCK : tall;
    for (long one = 0; one < outer; one += outer_step)
      for (long other = 0; other < inner; other += inner_step) {
        const long i = m > n ? one : other, j = m > n ? other : one;
        const tile tile = {
            depth,    {a.at + i * a.down + first * a.across, a.down, a.across},
            b + first * b_stride + j, from + i * from_stride + j, to + i * to_stride + j,
            b_stride, from_stride, to_stride, scale,
        };
        fill_up_to(m - i < tall ? m - i : tall, &tile);
      }
    from = to;
    from_stride = to_stride;
  }
}

// Eight rows of eight, in three steps that exchange neighbours 1, 2 and 4 places apart.
INLINE void transpose_square(const float *from, long from_stride, float *to, long to_stride) {
  floats x[LANES], y[LANES];
  for (int i = 0; i < LANES; i++) x[i] = load(from + i * from_stride);
  for (int i = 0; i < LANES; i += 2) {
    y[i] = SHUFFLED(x[i], x[i + 1], 0, 8, 2, 10, 4, 12, 6, 14);
    y[i + 1] = SHUFFLED(x[i], x[i + 1], 1, 9, 3, 11, 5, 13, 7, 15);
  }
  for (int i = 0; i < LANES; i += 4)
    for (int j = i; j < i + 2; j++) {
      x[j] = SHUFFLED(y[j], y[j + 2], 0, 1, 8, 9, 4, 5, 12, 13);
      x[j + 2] = SHUFFLED(y[j], y[j + 2], 2, 3, 10, 11, 6, 7, 14, 15);
    }
  for (int i = 0; i < 4; i++) {
    store(to + i * to_stride, SHUFFLED(x[i], x[i + 4], 0, 1, 2, 3, 8, 9, 10, 11));
    store(to + (i + 4) * to_stride, SHUFFLED(x[i], x[i + 4], 4, 5, 6, 7, 12, 13, 14, 15));
  }
}

KERNEL void transpose(long rows, long columns, const float *from, long from_stride, float *to, long to_stride) {
  const long squares = rows / LANES * LANES;
  const long across = columns / LANES * LANES;
  for (long i = 0; i < squares; i += LANES)
    for (long j = 0; j < across; j += LANES)
      transpose_square(from + i * from_stride + j, from_stride, to + j * to_stride + i, to_stride);
  for (long i = 0; i < rows; i++)
    for (long j = i < squares ? across : 0; j < columns; j++) to[j * to_stride + i] = from[i * from_stride + j];
}
