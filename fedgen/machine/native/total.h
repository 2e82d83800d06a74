// Sums of changes, for rules that need nothing else of them.
#ifndef FEDGEN_TOTAL_H
#define FEDGEN_TOTAL_H

// total += share * (after - before); returns the Euclidean length of the change.  size: a multiple of eight.
double add_change(long size, const float *before, const float *after, double share, double *total);

#endif
