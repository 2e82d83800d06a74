// Products and transposes of small matrices that stay in the cache. Rows of b, `from` and `to` are whole blocks of
// BLOCK columns.
#ifndef FEDGEN_MATRICES_H
#define FEDGEN_MATRICES_H

#define BLOCK 16

static inline long padded(long size) { return (size + BLOCK - 1) / BLOCK * BLOCK; }

// The left factor of a product: a[i, k] = at[i * down + k * across], so that it may stand transposed.
typedef struct {
  const float *at;
  long down, across;
} factor;

// to[m, n] = from[m, n] + scale * a[m, k] b[k, n]; `from` may be `to`, and one row for all with from_stride 0.
void add_product(long m, long n, long k, factor a, const float *b, long b_stride, const float *from, long from_stride,
                 float scale, float *to, long to_stride);

// to[j, i] = from[i, j]
void transpose(long rows, long columns, const float *from, long from_stride, float *to, long to_stride);

#endif
