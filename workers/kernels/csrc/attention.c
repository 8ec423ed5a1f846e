/* Causal grouped-query attention, for QUERY_BLOCK queries of one head at a time.
 *
 * A query's output has the same bits in any block, so decoding repeats training: hidden keys have the weight zero, and
 * the sums over keys are aligned to the document's first token.
 */
#include "matmul.h"

/* Part of the definition: the gradients of keys and values add the heads, and within each the blocks, in order. */
#define QUERY_BLOCK 96

/* The queries are the last of the document's keys. All four numbers count rows. */
typedef struct {
    long first_query, queries, first_key, keys;
} Document;

/* Rows hold all heads of one token. `scores` has room for 2 * QUERY_BLOCK rows of the longest document's `get_stride`. */
typedef struct {
    Scratch *scratch;
    float *scores;
    long query_width, key_width, size, window;
    float scale;
    const float *queries, *keys, *values;
    float *outputs; /* with `d_queries`, their gradient */
    float *d_queries, *d_keys, *d_values;
} Attention;

/* Some queries of one head, and the keys that any of them sees. */
typedef struct {
    long query_offset, rows, key_offset, keys;
} Block;

/* An odd number of cache lines spreads the rows over the cache's sets. */
INLINE long get_stride(long keys) { return (keys + LANES - 1) / LANES * LANES | LANES; }

EXPORT long count_attention_floats(long keys) { return 2 * QUERY_BLOCK * get_stride(keys); }

/* Write the softmax of the block's scores. */
static void compute_weights(const Attention *at, Block block) {
    const long stride = get_stride(block.keys);
    Matrix queries = view_rows(at->queries + block.query_offset, at->query_width);
    Matrix keys = view_rows(at->keys + block.key_offset, at->key_width);
    multiply(at->scratch, block.rows, block.keys, at->size, queries, transpose(keys), at->scores, stride, 0);
    for (long i = 0; i < block.rows; i++) {
        float *row = at->scores + i * stride;
        long end = block.keys - block.rows + i + 1;
        long padded_end = (end + LANES - 1) / LANES * LANES;
        for (long j = 0; j < end - at->window; j++) row[j] = -__builtin_inff();
        for (long j = end; j < padded_end; j++) row[j] = -__builtin_inff();
        for (long j = padded_end; j < stride; j++) row[j] = 0;
        exponentiate_row(row, padded_end, at->scale);
        scale_row(row, padded_end, 1 / sum_row(row, 0, padded_end));
    }
}

static void differentiate_block(const Attention *at, Block block) {
    const long stride = get_stride(block.keys), rows = block.rows, count = block.keys, size = at->size;
    float *d_scores = at->scores + QUERY_BLOCK * stride;
    Matrix queries = view_rows(at->queries + block.query_offset, at->query_width);
    Matrix d_outputs = view_rows(at->outputs + block.query_offset, at->query_width);
    Matrix keys = view_rows(at->keys + block.key_offset, at->key_width);
    Matrix values = view_rows(at->values + block.key_offset, at->key_width);
    multiply(at->scratch, rows, count, size, d_outputs, transpose(values), d_scores, stride, 0);
    for (long i = 0; i < rows; i++) {
        const float *restrict weights = at->scores + i * stride;
        float *restrict d = d_scores + i * stride;
        const long padded = (count + LANES - 1) / LANES * LANES;
        for (long j = count; j < padded; j++) d[j] = 0;
        const float mean = sum_row(weights, d, padded), scale = at->scale;
        for (long j = 0; j < padded; j++) d[j] = (d[j] - mean) * weights[j] * scale;
    }
    Matrix by_score = view_rows(d_scores, stride), weights = view_rows(at->scores, stride);
    multiply(at->scratch, rows, size, count, by_score, keys, at->d_queries + block.query_offset, at->query_width, 0);
    multiply(at->scratch, count, size, rows, transpose(by_score), queries, at->d_keys + block.key_offset, at->key_width, 1);
    multiply(at->scratch, count, size, rows, transpose(weights), d_outputs, at->d_values + block.key_offset, at->key_width, 1);
}

static void compute_outputs(const Attention *at, Block block) {
    Matrix weights = view_rows(at->scores, get_stride(block.keys));
    Matrix values = view_rows(at->values + block.key_offset, at->key_width);
    float *outputs = at->outputs + block.query_offset;
    multiply(at->scratch, block.rows, at->size, block.keys, weights, values, outputs, at->query_width, 0);
}

/* A token that sees only itself, as padding does, gets its value. Adding zero gives the sign that a product would. */
static void attend_to_itself(const Attention *at, Block block) {
    for (long i = 0; i < at->size; i++) {
        long query = block.query_offset + i, key = block.key_offset + i;
        if (!at->d_queries) {
            at->outputs[query] = at->values[key] + 0.0f;
            continue;
        }
        at->d_queries[query] = 0;
        at->d_values[key] += at->outputs[query];
    }
}

static void attend_head(const Attention *at, Document document, long head) {
    const long group = head / (at->query_width / at->key_width);
    for (long top = 0; top < document.queries; top += QUERY_BLOCK) {
        long position = document.keys - document.queries + top;
        long skipped = MAX(0, position + 1 - at->window) / CHAIN * CHAIN; /* whole chains of hidden keys */
        Block block = {.rows = MIN(QUERY_BLOCK, document.queries - top)};
        block.query_offset = (document.first_query + top) * at->query_width + head * at->size;
        block.key_offset = (document.first_key + skipped) * at->key_width + group * at->size;
        block.keys = position + block.rows - skipped;
        if (document.keys == 1) {
            attend_to_itself(at, block);
            continue;
        }
        compute_weights(at, block);
        if (at->d_queries) differentiate_block(at, block);
        else compute_outputs(at, block);
    }
}

/* Compute the heads [first_head, end_head). With `d_queries`, write that, and add to `d_keys` and `d_values`. */
EXPORT void attend(Scratch *scratch, float *scores, const Document *documents, long count, long first_head, long end_head,
                   long query_width, long key_width, long size, long window, const float *queries, const float *keys,
                   const float *values, float *outputs, float *d_queries, float *d_keys, float *d_values, float scale) {
    USE_IEEE_MODE;
    Attention attention = {scratch, scores, query_width, key_width, size,      window, scale,
                           queries, keys,   values,      outputs,   d_queries, d_keys, d_values};
    for (long i = 0; i < count; i++)
        for (long head = first_head; head < end_head; head++) attend_head(&attention, documents[i], head);
}
