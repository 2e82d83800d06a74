#include "optimizer.h"

#include <math.h>

#include "vectors.h"

int is_plain(const optimizer *given, const slots *slots) {
  return !slots->control && !slots->free && !given->adam && !given->first && !given->decay && !given->proximal &&
         !given->longest;
}

// In eight sums, so that their order is the same for any compiler.
KERNEL static double length(long size, const float *numbers) {
  double sums[LANES] = {0};
  for (long i = 0; i < size; i += LANES)
    for (int j = 0; j < LANES; j++) sums[j] += (double)numbers[i + j] * numbers[i + j];
  return sqrt(((sums[0] + sums[4]) + (sums[1] + sums[5])) + ((sums[2] + sums[6]) + (sums[3] + sums[7])));
}

KERNEL static double power(double base, long exponent) {
  double result = 1;
  for (; exponent; exponent /= 2, base *= base)
    if (exponent % 2) result *= base;
  return result;
}

// Both turn the gradient into the direction of the step, and return by how much to multiply it.
KERNEL static float sgd(const optimizer *given, const slots *slots, long size) {
  const float momentum = given->first;
  float *gradient = slots->gradient, *mean = slots->first;
  for (long i = 0; i < size && momentum; i++) {
    mean[i] = momentum * mean[i] + gradient[i];
    gradient[i] = given->nesterov ? gradient[i] + momentum * mean[i] : mean[i];
  }
  return given->rate;
}

KERNEL static float adam(const optimizer *given, const slots *slots, long size, double taken) {
  const float first = 1 - given->first, second = given->second, rest = 1 - given->second, epsilon = given->epsilon;
  const float root = sqrt(1 - power(given->second, taken + 1));
  float *gradient = slots->gradient, *mean = slots->first, *square = slots->second;
  for (long i = 0; i < size; i++) {
    mean[i] += first * (gradient[i] - mean[i]);
    square[i] = second * square[i] + rest * gradient[i] * gradient[i];
    gradient[i] = mean[i] / (sqrtf(square[i]) / root + epsilon);
  }
  return given->rate / (1 - power(given->first, taken + 1));
}

KERNEL void take_step(const optimizer *given, const slots *slots, long size, double taken, const float *from,
                      float *to) {
  const float proximal = given->proximal, decay = given->decay;
  float *gradient = slots->gradient;
  for (long i = 0; i < size && slots->control; i++) gradient[i] += slots->control[i];
  for (long i = 0; i < size && proximal; i++) gradient[i] += proximal * (from[i] - slots->start[i]);
  const double excess = given->longest ? length(size, gradient) / given->longest : 0;
  for (long i = 0; i < size && excess > 1; i++) gradient[i] *= (float)(1 / excess);
  for (long i = 0; i < size && decay; i++) gradient[i] += decay * from[i];
  const float rate = given->adam ? adam(given, slots, size, taken) : sgd(given, slots, size);
  for (long i = 0; i < size && slots->free; i++) gradient[i] *= slots->free[i];
  for (long i = 0; i < size; i++) to[i] = from[i] - rate * gradient[i];
}
