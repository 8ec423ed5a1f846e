/* The matrix product, which attention uses too. */
#pragma once
#include "arithmetic.h"

typedef enum { FLOAT32, BFLOAT16, FLOAT16 } Type;

/* The strides are in bytes. */
typedef struct {
    const char *data;
    long row_stride, column_stride;
    Type type;
} Matrix;

/* One thread's memory for packed operands. It has `count_scratch_bytes()` bytes, and starts on a cache line. */
typedef struct Scratch Scratch;

INLINE Matrix view_rows(const float *x, long stride) { return (Matrix){(const char *)x, 4 * stride, 4, FLOAT32}; }
INLINE Matrix transpose(Matrix x) { return (Matrix){x.data, x.column_stride, x.row_stride, x.type}; }

/* Write the product of a (m, k) and b (k, n) to c, whose rows are `stride` floats apart, or add it. */
void multiply(Scratch *scratch, long m, long n, long k, Matrix a, Matrix b, float *c, long stride, int adds);
