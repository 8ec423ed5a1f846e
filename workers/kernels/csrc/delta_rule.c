/* The gated delta rule in its recurrent form: S <- alpha S + beta k^T (v - alpha k S), with the output q S.
 *
 * Each head of each sample starts with S = 0, except in decoding. Sums over the rows of S ascend.
 */
#include "arithmetic.h"

/* The backward pass keeps the state at every this many tokens, and computes those between again. */
#define SPAN 32

/* Rows hold all heads of one token. Consecutive heads share one head of the queries and keys. */
typedef struct {
    long length, heads, key_heads, key_size, value_size;
} Shape;

/* The inputs, or their gradients. */
typedef struct {
    float *queries, *keys, *values, *alphas, *betas;
} Operands;

INLINE Operands select_head(Operands all, Shape shape, long token, long head) {
    long key = (token * shape.key_heads + head / (shape.heads / shape.key_heads)) * shape.key_size;
    long at = token * shape.heads + head;
    return (Operands){all.queries + key, all.keys + key, all.values + at * shape.value_size, all.alphas + at, all.betas + at};
}

INLINE void clear(float *x, long n) {
    for (long i = 0; i < n; i++) x[i] = 0;
}

INLINE void add_scaled(float *restrict total, const float *restrict x, float factor, long n) {
    for (long i = 0; i < n; i++) total[i] = FMA(x[i], factor, total[i]);
}

/* Write the product of a row and a state. */
INLINE void multiply_state(float *restrict out, const float *row, const float *state, Shape shape) {
    clear(out, shape.value_size);
    for (long i = 0; i < shape.key_size; i++) add_scaled(out, state + i * shape.value_size, row[i], shape.value_size);
}

/* Write v - alpha k S to `errors`, and the state after a token to `next`. */
static void advance(const float *restrict state, float *restrict next, float *restrict errors, Operands x, Shape shape) {
    const long size = shape.value_size;
    const float alpha = *x.alphas;
    multiply_state(errors, x.keys, state, shape);
    for (long j = 0; j < size; j++) errors[j] = x.values[j] - alpha * errors[j];
    for (long i = 0; i < shape.key_size; i++) {
        float rate = x.keys[i] * *x.betas;
        for (long j = 0; j < size; j++) next[i * size + j] = FMA(errors[j], rate, alpha * state[i * size + j]);
    }
}

/* Turn `d_state` from the gradient of `next` into that of `state`. Add to the gradients of the query and the key. */
static void differentiate_token(const float *state, const float *next, const float *errors, float *d_state,
                                const float *d_output, Operands x, Operands d, Shape shape) {
    const long size = shape.value_size;
    const float alpha = *x.alphas, beta = *x.betas;
    for (long i = 0; i < shape.key_size; i++) {
        add_scaled(d_state + i * size, d_output, x.queries[i], size);
        d.queries[i] += (float)sum_row(next + i * size, d_output, size);
    }
    multiply_state(d.values, x.keys, d_state, shape);
    *d.betas = sum_row(d.values, errors, size);
    scale_row(d.values, size, beta);
    double d_alpha = 0;
    for (long i = 0; i < shape.key_size; i++) {
        float *d_row = d_state + i * size;
        d.keys[i] += (float)(beta * sum_row(d_row, errors, size) - alpha * sum_row(state + i * size, d.values, size));
        add_scaled(d_row, d.values, -x.keys[i], size);
        d_alpha += sum_row(d_row, state + i * size, size);
        scale_row(d_row, size, alpha);
    }
    *d.alphas = d_alpha;
}

/* Return the floats of `memory`: states for one span, their errors, the state's gradient, and one state per span. */
EXPORT long count_delta_rule_floats(long length, long key_size, long value_size) {
    return (SPAN + 3 + length / SPAN) * key_size * value_size + SPAN * value_size;
}

/* `states` is null, or has the first S of each sample and head, and gets the last. */
EXPORT void delta_rule(float *memory, long tokens, const Shape *sizes, const Operands *inputs, float *outputs,
                       float *states) {
    USE_IEEE_MODE;
    const Shape shape = *sizes;
    const long cells = shape.key_size * shape.value_size;
    for (long head = 0; head < shape.heads; head++)
        for (long token = 0; token < tokens; token++) {
            float *state = memory + token % 2 * cells, *next = memory + (token + 1) % 2 * cells;
            Operands x = select_head(*inputs, shape, token, head);
            float *kept = states ? states + (token / shape.length * shape.heads + head) * cells : 0;
            const int is_first = token % shape.length == 0, is_last = (token + 1) % shape.length == 0;
            if (is_first && !kept) clear(state, cells);
            advance(is_first && kept ? kept : state, next, memory + 2 * cells, x, shape);
            if (is_last && kept) COPY(kept, next, sizeof(float) * cells);
            multiply_state(outputs + (token * shape.heads + head) * shape.value_size, x.queries, next, shape);
        }
}

static void differentiate_head(float *memory, long first, long head, Shape shape, Operands inputs, const float *d_outputs,
                               Operands gradients) {
    const long size = shape.value_size, cells = shape.key_size * size, spans = (shape.length + SPAN - 1) / SPAN;
    float *states = memory, *errors = states + (SPAN + 1) * cells, *d_state = errors + SPAN * size, *kept = d_state + cells;
    clear(kept, cells);
    clear(d_state, cells);
    for (long visit = 0; visit < 2 * spans - 1; visit++) { /* all spans but the last, and then all in reverse */
        const int is_backward = visit >= spans - 1;
        const long span = is_backward ? 2 * spans - 2 - visit : visit;
        const long begin = first + span * SPAN, count = MIN(SPAN, shape.length - span * SPAN);
        COPY(states, kept + span * cells, sizeof(float) * cells);
        for (long i = 0; i < count; i++)
            advance(states + i * cells, states + (i + 1) * cells, errors + i * size, select_head(inputs, shape, begin + i, head),
                    shape);
        if (!is_backward) COPY(kept + (span + 1) * cells, states + SPAN * cells, sizeof(float) * cells);
        for (long i = count - 1; is_backward && i >= 0; i--)
            differentiate_token(states + i * cells, states + (i + 1) * cells, errors + i * size, d_state,
                                d_outputs + ((begin + i) * shape.heads + head) * size, select_head(inputs, shape, begin + i, head),
                                select_head(gradients, shape, begin + i, head), shape);
    }
}

/* The gradients of the queries and keys must be zero. */
EXPORT void differentiate_delta_rule(float *memory, long tokens, const Shape *shape, const Operands *inputs,
                                     const float *d_outputs, const Operands *gradients) {
    USE_IEEE_MODE;
    for (long head = 0; head < shape->heads; head++)
        for (long first = 0; first < tokens; first += shape->length)
            differentiate_head(memory, first, head, *shape, *inputs, d_outputs, *gradients);
}
