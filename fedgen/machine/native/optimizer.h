// One step of an optimiser over the matrices of a network: what fedgen/training/optimizers.py does to rows.
// All arrays are as long, and in the same order.
#ifndef FEDGEN_OPTIMIZER_H
#define FEDGEN_OPTIMIZER_H

#include <stdint.h>

// Settings of `[training]`; 0 switches any but the rate off.  longest: Euclidean length of a gradient.  first, second:
// decay of the running means of the gradient and of its square; SGD has its momentum for `first`.
typedef struct {
  int64_t adam, nesterov;
  double rate, decay, proximal, longest, first, second, epsilon;
} optimizer;

// What the step reads and writes beside the matrices.  start: of the round; control: added to the gradient, or 0; free:
// 1 for what is trained and 0 for what stays, or 0 where all is.
typedef struct {
  const float *start, *control, *free;
  float *gradient, *first, *second;
} slots;

// Whether a step is the gradient times the rate and nothing else.
int is_plain(const optimizer *given, const slots *slots);

// to = from after one step along slots->gradient, which is overwritten.  taken: the steps before it, for Adam.
void take_step(const optimizer *given, const slots *slots, long size, double taken, const float *from, float *to);

#endif
