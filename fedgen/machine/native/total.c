#include "total.h"

#include <math.h>

#include "vectors.h"

KERNEL double add_change(long size, const float *before, const float *after, double share, double *total) {
  const doubles shares = {share, share, share, share};
  doubles squares[2] = {{0}, {0}};
  for (long i = 0; i < size; i += LANES)
    for (int part = 0; part < 2; part++) {
      const long at = i + part * LANES / 2;
      const doubles change = widened(*(const half *)(after + at) - *(const half *)(before + at));
      stored_doubles *sum = (stored_doubles *)(total + at);
      squares[part] = fused_wide(change, change, squares[part]);
      *sum = fused_wide(shares, change, *sum);
    }
  const doubles both = squares[0] + squares[1];
  return sqrt((both[0] + both[2]) + (both[1] + both[3]));
}
