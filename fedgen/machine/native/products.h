// Inner products of long rows, for bounds of their distances.
#ifndef FEDGEN_PRODUCTS_H
#define FEDGEN_PRODUCTS_H

#include <stdint.h>

// gram[n][n] = <x_i, x_j> of x = rows - centre; fewer numbers than PIECE (distance_bounds.py) are added in turn in
// float32.  rows[n][columns], `stride` apart; centre[columns], or 0 for none; memory: as many numbers as
// `products_memory` says.
void products(int64_t n, int64_t columns, const float *rows, int64_t stride, const float *centre, float *memory,
              double *gram);

int64_t products_memory(int64_t n);

#endif
