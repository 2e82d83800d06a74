// All steps of each client of a block while its weights are in the cache. What one client computes depends on nothing
// of the others, so that a block may be cut anywhere; there are no globals, and all memory is the caller's.
#include <stdint.h>
#include <string.h>

#include "matrices.h"
#include "network.h"
#include "optimizer.h"
#include "total.h"
#include "vectors.h"

enum { DONE, NO_SUCH_SAMPLE, NO_SUCH_CLASS };

// The same, field by field, as `_Task` in perceptron.py, whose docstrings say more.
typedef struct {
  int64_t clients, steps, batch, layers, columns, samples, longest;
  int64_t start_stride;             // of the clients' start rows: 0 where all have the same
  const int64_t *widths;            // [layers + 1]
  const int64_t *weights, *biases;  // [layers]: first columns in a row; -1 for no bias
  const int64_t *relus;             // [layers]
  const double *factors;            // [layers + 1]: of dropout
  const uint8_t *const *kept;       // [layers + 1]: [clients, steps, batch, width], or 0
  const float *x;                   // [samples, widths[0]]
  const int64_t *y;                 // [samples]
  const int64_t *held;              // [clients, longest]: places of samples
  const int64_t *index, *sizes;     // [clients, steps, batch] into `held`; [clients, steps]
  const float *start;               // [clients, columns], or [columns]
  const float *control;             // [clients, columns], or 0
  const float *free;                // [columns], or 0
  float *rows;                      // [clients, columns], or 0 where they are only added
  float *first, *second;            // [clients, columns], or 0
  const float *taken;               // [clients], or 0
  double *losses;                   // [clients]
  const double *shares;             // [clients]: of each client's change in the total, where rows is 0
  double *total, *norms;            // [columns], [clients]: lengths of the changes
  optimizer optimizer;
} task;

// Hands out pieces of the caller's memory, each of whole cache lines; counts them where there is no memory yet.
typedef struct {
  float *memory;
  long used;
} scratch;

static float *piece(scratch *scratch, long size) {
  float *taken = scratch->memory ? scratch->memory + scratch->used : 0;
  scratch->used += (size + BLOCK - 1) / BLOCK * BLOCK;
  return taken;
}

// Returns how many numbers the matrices of all layers have.
static long laid_out(const task *task, network *net, scratch *scratch) {
  long size = 0, longest = 0;
  for (long number = 0; number < task->layers; number++) {
    layer *here = net->layer + number;
    here->inner = task->widths[number];
    here->outer = task->widths[number + 1];
    here->stride = padded(here->outer);
    here->weight = task->weights[number];
    here->bias = task->biases[number];
    here->relu = task->relus[number] != 0;
    here->matrix = size;
    here->x_stride = padded(here->inner + 1);
    here->x = piece(scratch, task->batch * here->x_stride);
    here->slopes = piece(scratch, task->batch * here->stride);
    here->transposed = number ? piece(scratch, here->outer * here[-1].stride) : 0;
    size += (here->inner + 1) * here->stride;
    longest = here->stride > longest ? here->stride : longest;
  }
  net->outputs = piece(scratch, task->batch * padded(task->widths[task->layers]));
  net->zeros = piece(scratch, longest);
  return size;
}

// Between a row of a model and the matrices of a network.
KERNEL static void read_row(const network *net, const float *row, float *matrices) {
  for (const layer *here = net->layer; here < net->layer + net->layers; here++) {
    float *matrix = matrices + here->matrix;
    transpose(here->outer, here->inner, row + here->weight, here->inner, matrix, here->stride);
    if (here->bias >= 0) memcpy(matrix + here->inner * here->stride, row + here->bias, here->outer * sizeof(float));
  }
}

KERNEL static void write_row(const network *net, const float *matrices, float *row) {
  for (const layer *here = net->layer; here < net->layer + net->layers; here++) {
    const float *matrix = matrices + here->matrix;
    transpose(here->inner, here->outer, matrix, here->stride, row + here->weight, here->inner);
    if (here->bias >= 0) memcpy(row + here->bias, matrix + here->inner * here->stride, here->outer * sizeof(float));
  }
}

// The matrices of a total, which is longer than a row, and only written once.
static void write_total(const network *net, const double *matrices, double *total) {
  for (const layer *here = net->layer; here < net->layer + net->layers; here++) {
    const double *matrix = matrices + here->matrix, *bias = matrix + here->inner * here->stride;
    for (long i = 0; i < here->outer; i++) {
      for (long j = 0; j < here->inner; j++) total[here->weight + i * here->inner + j] = matrix[j * here->stride + i];
      if (here->bias >= 0) total[here->bias + i] = bias[i];
    }
  }
}

// The samples of a step into the first layer, their classes into labels.
static int gather(const task *task, const network *net, long client, long step, long samples, int64_t *labels) {
  const int64_t *held = task->held + client * task->longest;
  const int64_t *index = task->index + (client * task->steps + step) * task->batch;
  const layer *first = net->layer;
  for (long i = 0; i < samples; i++) {
    if (index[i] < 0 || index[i] >= task->longest) return NO_SUCH_SAMPLE;
    const int64_t place = held[index[i]];
    if (place < 0 || place >= task->samples) return NO_SUCH_SAMPLE;
    labels[i] = task->y[place];
    if (labels[i] < 0 || labels[i] >= task->widths[task->layers]) return NO_SUCH_CLASS;
    float *x = first->x + i * first->x_stride;
    memcpy(x, task->x + place * first->inner, first->inner * sizeof(float));
    x[first->inner] = 1;
  }
  return DONE;
}

// All steps of a client from the matrices slots->start; `matrices` holds them afterwards.
KERNEL static int train_one(const task *task, const network *net, long client, const slots *slots, long size,
                            float *matrices, int64_t *labels, dropout *dropouts) {
  const optimizer *optimizer = &task->optimizer;
  const int plain = is_plain(optimizer, slots);
  const float *now = slots->start;
  double losses = 0;
  for (long step = 0; step < task->steps; step++) {
    const long place = client * task->steps + step, samples = task->sizes[place];
    if (samples < 1) break;
    const int found = samples > task->batch ? NO_SUCH_SAMPLE : gather(task, net, client, step, samples, labels);
    if (found != DONE) return found;
    for (long i = 0; i <= task->layers; i++) {
      const uint8_t *kept = task->kept[i];
      dropouts[i] = (dropout){kept ? kept + place * task->batch * task->widths[i] : 0, task->factors[i]};
    }
    forward(net, now, samples, dropouts);
    losses += cross_entropy(net, samples, labels);
    if (plain) {
      backward(net, now, samples, dropouts, now, -optimizer->rate, matrices);
    } else {
      backward(net, now, samples, dropouts, 0, 1, slots->gradient);
      take_step(optimizer, slots, size, step + (task->taken ? task->taken[client] : 0), now, matrices);
    }
    now = matrices;
  }
  if (now != matrices) memcpy(matrices, now, size * sizeof(float));
  task->losses[client] = losses;
  return DONE;
}

// Trains the block with `memory` of as many numbers as this returns without any; 0 or above: done, below 0: why not.
KERNEL int64_t train(const task *task, float *memory) {
  layer layers[task->layers];
  dropout dropouts[task->layers + 1];
  network net = {task->layers, layers, 0, 0};
  scratch scratch = {memory, 0};
  const long size = laid_out(task, &net, &scratch);
  float *start = piece(&scratch, size), *matrices = piece(&scratch, size);
  float *control = task->control ? piece(&scratch, size) : 0;
  float *free = task->free ? piece(&scratch, size) : 0;
  float *first = task->first ? piece(&scratch, size) : 0;
  float *second = task->second ? piece(&scratch, size) : 0;
  float *gradient = piece(&scratch, size);
  double *total = (double *)(task->rows ? 0 : piece(&scratch, 2 * size));
  int64_t *labels = (int64_t *)piece(&scratch, 2 * task->batch);
  if (!memory) return scratch.used;
  memset(memory, 0, scratch.used * sizeof(float));
  const slots slots = {start, control, free, gradient, first, second};
  if (free) read_row(&net, task->free, free);
  for (long client = 0; client < task->clients; client++) {
    const long row = client * task->columns;
    if (!client || task->start_stride) read_row(&net, task->start + client * task->start_stride, start);
    if (control) read_row(&net, task->control + row, control);
    if (first) read_row(&net, task->first + row, first);
    if (second) read_row(&net, task->second + row, second);
    const int found = train_one(task, &net, client, &slots, size, matrices, labels, dropouts);
    if (found != DONE) return -found;
    if (task->rows) write_row(&net, matrices, task->rows + row);
    if (total) task->norms[client] = add_change(size, start, matrices, task->shares[client], total);
    if (first) write_row(&net, first, task->first + row);
    if (second) write_row(&net, second, task->second + row);
  }
  if (total) write_total(&net, total, task->total);
  return 0;
}

// Of what Python and C tell each other: raise it here and in library.py when an argument changes.
int kernels_version(void) { return 2; }

int kernels_run_here(void) {
#if defined(__x86_64__)
  return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#else
  return 1;
#endif
}
