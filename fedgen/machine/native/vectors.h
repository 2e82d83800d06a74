// Eight numbers at a time, with the same bits on every processor and from every compiler: each operation is rounded as
// IEEE 754 says, a multiplication and an addition share one rounding only in `fused`, and the order of sums is written
// out. So compile with -ffp-contract=off, and never with -ffast-math or -march=native.
#ifndef FEDGEN_VECTORS_H
#define FEDGEN_VECTORS_H

#include <stdint.h>

// Every function that computes is a KERNEL; `kernels_run_here` in train.c says whether the processor can run them.
#if defined(__x86_64__)
#include <immintrin.h>
#define KERNEL __attribute__((target("avx2,fma")))
#else
#define KERNEL
#endif
#define INLINE KERNEL static inline __attribute__((always_inline))

#define LANES 8
typedef float floats __attribute__((vector_size(32)));
typedef int32_t ints __attribute__((vector_size(32)));

#if defined(__clang__)
#define SHUFFLED(a, b, ...) __builtin_shufflevector(a, b, __VA_ARGS__)
#else
#define SHUFFLED(a, b, ...) __builtin_shuffle(a, b, (ints){__VA_ARGS__})
#endif

INLINE floats all(float x) { return (floats){x, x, x, x, x, x, x, x}; }

// Eight numbers in memory, at any address.
typedef float stored __attribute__((vector_size(32), aligned(4), may_alias));
INLINE floats load(const float *from) { return *(const stored *)from; }
INLINE void store(float *to, floats x) { *(stored *)to = x; }

// a * b + c, rounded once.
INLINE floats fused(floats a, floats b, floats c) {
#if defined(__x86_64__)
  return (floats)_mm256_fmadd_ps((__m256)a, (__m256)b, (__m256)c);
#else
  floats result;
  for (int i = 0; i < LANES; i++) result[i] = __builtin_fmaf(a[i], b[i], c[i]);
  return result;
#endif
}

// Four numbers, wider.
typedef float half __attribute__((vector_size(16), aligned(4), may_alias));
typedef double doubles __attribute__((vector_size(32)));
typedef double stored_doubles __attribute__((vector_size(32), aligned(8), may_alias));

INLINE doubles widened(half x) {
#if defined(__x86_64__)
  return (doubles)_mm256_cvtps_pd((__m128)x);  // GCC would convert two at a time
#else
  return __builtin_convertvector(x, doubles);
#endif
}

INLINE doubles fused_wide(doubles a, doubles b, doubles c) {
#if defined(__x86_64__)
  return (doubles)_mm256_fmadd_pd((__m256d)a, (__m256d)b, (__m256d)c);
#else
  doubles result;
  for (int i = 0; i < LANES / 2; i++) result[i] = __builtin_fma(a[i], b[i], c[i]);
  return result;
#endif
}

// x where the mask is set, 0 elsewhere.
INLINE floats where(ints mask, floats x) { return (floats)(mask & (ints)x); }

#endif
