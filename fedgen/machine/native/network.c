#include "network.h"

#include "matrices.h"
#include "vectors.h"

KERNEL static void drop(dropout dropout, long samples, long width, float *x, long stride) {
  if (!dropout.kept) return;
  for (long i = 0; i < samples; i++)
    for (long j = 0; j < width; j++) x[i * stride + j] *= dropout.factor * dropout.kept[i * width + j];
}

// x where y is above 0; what is no number stays so, and its client is rejected.
KERNEL static void keep_positive(long samples, long width, const float *y, long y_stride, float *x, long x_stride) {
  for (long i = 0; i < samples; i++)
    for (long j = 0; j < width; j += LANES) {
      float *each = x + i * x_stride + j;
      store(each, where(~(load(y + i * y_stride + j) <= all(0)), load(each)));
    }
}

KERNEL void forward(const network *net, const float *matrices, long samples, const dropout *dropouts) {
  drop(dropouts[0], samples, net->layer[0].inner, net->layer[0].x, net->layer[0].x_stride);
  for (long number = 0; number < net->layers; number++) {
    const layer *here = net->layer + number;
    const int last = number + 1 == net->layers;
    float *y = last ? net->outputs : here[1].x;
    const long stride = last ? here->stride : here[1].x_stride;
    const float *matrix = matrices + here->matrix;
    const float *bias = matrix + here->inner * here->stride;
    const factor x = {here->x, here->x_stride, 1};
    add_product(samples, here->stride, here->inner, x, matrix, here->stride, bias, 0, 1, y, stride);
    if (here->relu) keep_positive(samples, here->stride, y, stride, y, stride);
    drop(dropouts[number + 1], samples, here->outer, y, stride);
    for (long i = 0; i < samples && !last; i++) y[i * stride + here->outer] = 1;
  }
}

KERNEL void backward(const network *net, const float *matrices, long samples, const dropout *dropouts,
                     const float *from, float scale, float *to) {
  for (long number = net->layers - 1; number >= 0; number--) {
    const layer *here = net->layer + number;
    const int last = number + 1 == net->layers;
    const float *y = last ? net->outputs : here[1].x;
    drop(dropouts[number + 1], samples, here->outer, here->slopes, here->stride);
    if (here->relu)
      keep_positive(samples, here->stride, y, last ? here->stride : here[1].x_stride, here->slopes, here->stride);
    if (number) {  // first, as `to` may be `matrices`
      const layer *before = here - 1;
      const factor slopes = {here->slopes, here->stride, 1};
      transpose(here->inner, here->outer, matrices + here->matrix, here->stride, here->transposed, before->stride);
      add_product(samples, before->stride, here->outer, slopes, here->transposed, before->stride, net->zeros, 0, 1,
                  before->slopes, before->stride);
    }
    const factor x = {here->x, 1, here->x_stride};
    add_product(here->inner + (here->bias >= 0), here->stride, samples, x, here->slopes, here->stride,
                from ? from + here->matrix : net->zeros, from ? here->stride : 0, scale, to + here->matrix,
                here->stride);
  }
}

#define LN2 0.693147180559945309

// e^x for x <= 0, as 2^n e^r with |r| <= ln 2 / 2 and the Taylor series of e^r: seven terms suffice for 24 bits.
INLINE floats exponential(floats x) {
  const float coarse = (float)LN2, fine = (float)(LN2 - (double)(float)LN2);
  const float shift = 12582912;  // 1.5 * 2^23: nothing behind the point is left of a sum with it
  const ints low = x < all(-87);  // 2^n would leave the range of a float
  x = (floats)((low & (ints)all(-87)) | (~low & (ints)x));
  const floats n = (x * (float)(1 / LN2) + shift) - shift;
  const floats r = fused(n, all(-fine), fused(n, all(-coarse), x));
  static const float factorials[] = {1.0f / 720, 1.0f / 120, 1.0f / 24, 1.0f / 6, 1.0f / 2, 1, 1};
  floats y = all(1.0f / 5040);
  for (int i = 0; i < 7; i++) y = fused(y, r, all(factorials[i]));
  return y * (floats)((__builtin_convertvector(n, ints) + 127) << 23);
}

// ln x = e ln 2 + 2 artanh((m - 1) / (m + 1)) for x = 2^e m > 0 with m in sqrt(1/2) .. sqrt(2); that of the C library
// differs from machine to machine.
KERNEL static double logarithm(double x) {
  if (x != x) return x;
  union { double number; uint64_t bits; } m = {x};
  int64_t exponent = (int64_t)(m.bits >> 52) - 1023;
  m.bits = (m.bits & 0xFFFFFFFFFFFFF) | (uint64_t)1023 << 52;
  if (m.number > 1.41421356) {
    m.number /= 2;
    exponent++;
  }
  const double z = (m.number - 1) / (m.number + 1);
  double series = 0;
  for (int k = 17; k > 0; k -= 2) series = series * z * z + 1.0 / k;
  return exponent * LN2 + 2 * z * series;
}

KERNEL double cross_entropy(const network *net, long samples, const int64_t *labels) {
  const layer *last = net->layer + net->layers - 1;
  double losses = 0;
  for (long i = 0; i < samples; i++) {
    const float *outputs = net->outputs + i * last->stride;
    float *slopes = last->slopes + i * last->stride;
    float most = outputs[0];
    for (long j = 1; j < last->outer; j++) most = outputs[j] > most ? outputs[j] : most;
    for (long j = 0; j < last->stride; j += LANES)
      store(slopes + j, exponential(load(outputs + j) - most));
    for (long j = last->outer; j < last->stride; j++) slopes[j] = 0;
    floats sums = all(0);
    for (long j = 0; j < last->stride; j += LANES) sums += load(slopes + j);
    const float sum = ((sums[0] + sums[4]) + (sums[1] + sums[5])) + ((sums[2] + sums[6]) + (sums[3] + sums[7]));
    losses += logarithm(sum) + most - outputs[labels[i]];
    const float share = 1 / (sum * samples);
    for (long j = 0; j < last->stride; j += LANES) store(slopes + j, load(slopes + j) * share);
    slopes[labels[i]] -= 1.0f / samples;
  }
  return losses;
}
