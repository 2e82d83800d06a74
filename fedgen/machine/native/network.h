// A network of linear layers, each with an optional ReLU and dropout behind it, and softmax cross-entropy at its end.
#ifndef FEDGEN_NETWORK_H
#define FEDGEN_NETWORK_H

#include <stdint.h>

// One linear layer with its scratch memory. Its parameters are one matrix [inner + 1][stride], transposed as torch has
// them, the bias in the last row: behind its inputs, every sample has a 1. What pads a row to `stride` is 0, and stays
// so.
typedef struct {
  long inner, outer, stride;
  long matrix;        // where the matrix begins among those of all layers
  long weight, bias;  // first columns in a row of the model; bias: -1 for none
  int relu;
  float *x;           // inputs [b][x_stride]
  long x_stride;
  float *slopes;      // of the loss by the outputs, [b][stride]
  float *transposed;  // the weights as torch has them, [outer][stride of the layer before]; none of the first layer
} layer;

// What dropout leaves of the numbers at one place between layers: kept[b][width], 0 or 1, and the factor of those kept.
typedef struct {
  const uint8_t *kept;  // 0 for no dropout
  float factor;
} dropout;

typedef struct {
  long layers;
  layer *layer;
  float *outputs;      // [b][stride of the last layer]
  const float *zeros;  // as many as the longest row of a matrix
} network;

// Inputs to outputs with these matrices, of the first `samples` rows of layer[0].x.  dropouts[layers + 1].
void forward(const network *net, const float *matrices, long samples, const dropout *dropouts);

// The sum of the losses; writes the slopes of their mean by the outputs.  labels[samples]: 0 .. outer - 1.
double cross_entropy(const network *net, long samples, const int64_t *labels);

// to = from + scale * the gradient by all matrices; `to` may be `matrices`.  from: 0 for none.
void backward(const network *net, const float *matrices, long samples, const dropout *dropouts, const float *from,
              float scale, float *to);

#endif
