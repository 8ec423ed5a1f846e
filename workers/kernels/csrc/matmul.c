/* The matrix product, with packed panels and register tiles as in BLIS.
 *
 * An element is the sum of chains of CHAIN fused multiply-adds. Each chain starts at zero, and both the terms and the
 * chains ascend along the inner index. A vector holds several elements, never parts of one, so the tuning below affects
 * no result. Weights are read in their stored type and layout.
 *
 * In bf16, the same operations follow after each operand is rounded to the nearest bfloat16, with ties to even.
 * Operands below 2^-56 become zero, so every product is a multiple of 2^-126, and no sum is subnormal. `vdpbf16ps`,
 * which flushes subnormals, then equals two fused multiply-adds.
 */
#include "matmul.h"

#if defined(__AVX512F__)
#define WIDTH 16
#define TILE_ROWS 8
#define TILE_VECTORS 3
#define BLOCK_ROWS 264
#define LOW_HALVES 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23
#define HIGH_HALVES 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31
#elif defined(__AVX2__)
#define WIDTH 8
#define TILE_ROWS 6
#define TILE_VECTORS 2
#define BLOCK_ROWS 144
#define LOW_HALVES 0, 8, 1, 9, 2, 10, 3, 11
#define HIGH_HALVES 4, 12, 5, 13, 6, 14, 7, 15
#else
#define WIDTH 4
#define TILE_ROWS 6
#define TILE_VECTORS 4
#define BLOCK_ROWS 144
#define LOW_HALVES 0, 4, 1, 5
#define HIGH_HALVES 2, 6, 3, 7
#endif
#define TILE_COLUMNS (TILE_VECTORS * WIDTH)
#define LINE 64
/* The terms of one iteration. Longer loops are slower if another thread shares the core's instruction cache. */
#define GROUP (48 / (TILE_ROWS * TILE_VECTORS))
#define ROLLED _Pragma("clang loop unroll(disable)")
/* The vectorizer would read a null `selected` with masked loads, each of which takes hundreds of cycles. */
#define SCALAR _Pragma("clang loop vectorize(disable)")
/* A tile's rows of a are packed as a strip, with this many floats per term. Small offsets give short instructions. */
#define STRIP 8
/* The floats between the strips. The addition spreads them over the cache's sets. */
#define PITCH (CHAIN * STRIP + LINE / 4)
/* A smaller b is probably in the cache. */
#define MIN_PREFETCHED (1 << 15)
/* 2^-56 in bfloat16. */
#define MIN_OPERAND (71 << 7)
#define QUIET_NAN 0x7fc00000
/* The terms of each column of b that a streamed product converts at a time. */
#define STREAMED_TERMS 32

/* ROUNDED and PAIRED are bf16, with equal results. PAIRED packs two terms in each word, and needs AVX512-BF16. */
typedef enum { UNROUNDED, ROUNDED, PAIRED } Arithmetic;

typedef float Floats __attribute__((ext_vector_type(WIDTH)));
typedef uint32_t Words __attribute__((ext_vector_type(WIDTH)));
typedef uint16_t Halves __attribute__((ext_vector_type(WIDTH)));

struct Scratch {
    float block[BLOCK_ROWS / TILE_ROWS * PITCH];
    float panel[CHAIN * TILE_COLUMNS];
    float edge[TILE_ROWS * TILE_COLUMNS];
    long row_offsets[BLOCK_ROWS];
    long tops[BLOCK_ROWS / TILE_ROWS + 1];
    long lines[CHAIN * (TILE_COLUMNS * 4 / LINE + 1)];
};

/* The cache lines at `base + *offset`, which a tile fetches while it computes. */
typedef struct {
    const char *base;
    const long *offset, *end;
} Prefetch;

EXPORT long count_scratch_bytes(void) { return sizeof(Scratch); }

INLINE long get_item_size(Type type) { return type == FLOAT32 ? 4 : 2; }
INLINE void store(float *to, Floats values) { COPY(to, &values, sizeof values); }

INLINE Floats load(const void *from) {
    Floats values;
    COPY(&values, from, sizeof values);
    return values;
}

INLINE Matrix move_to(Matrix x, long row, long column) {
    x.data += row * x.row_stride + column * x.column_stride;
    return x;
}

/* Convert values of a type, which are in the low bits, to float32. */
INLINE Floats widen(Words x, Type type) {
    if (type != FLOAT16) return __builtin_bit_cast(Floats, type == FLOAT32 ? x : x << 16);
    Words magnitude = (x & 0x7fff) << 13;
    Words rebiased = __builtin_bit_cast(Words, __builtin_bit_cast(Floats, magnitude) * 0x1p112f);
    Words special = __builtin_bit_cast(Words, magnitude >= 0x7c00 << 13) & 0x7f800000;
    return __builtin_bit_cast(Floats, rebiased | special | (x & 0x8000) << 16);
}

INLINE Floats load_widened(const char *from, Type type) {
    if (type == FLOAT32) return load(from);
    Halves halves;
    COPY(&halves, from, sizeof halves);
    return widen(__builtin_convertvector(halves, Words), type);
}

/* Read `count` values with any stride. The other lanes are zero. */
INLINE Floats gather_widened(const char *from, long stride, long count, Type type) {
    uint32_t words[WIDTH] = {0};
    for (long i = 0; i < count; i++) COPY(words + i, from + i * stride, get_item_size(type));
    return widen(__builtin_bit_cast(Words, load(words)), type);
}

/* Which NaN an operation returns depends on the CPU and on the instruction. */
INLINE Floats unify_nans(Floats x) { return x != x ? (Floats)from_bits(QUIET_NAN) : x; }

INLINE Floats round_operands(Floats values) {
    const Words x = __builtin_bit_cast(Words, unify_nans(values));
    const Words rounded = (x + 0x7fff + (x >> 16 & 1)) & 0xffff0000;
    return __builtin_bit_cast(Floats, (rounded & 0x7fffffff) >= MIN_OPERAND << 16 ? rounded : 0);
}

/* Order the elements of `count` rows by columns. With WIDTH rows, that is a transposition. */
INLINE void interleave(Words *rows, int count) {
    UNROLL for (int size = 1; size < count; size *= 2) {
        Words zipped[MAX(WIDTH, STRIP)];
        UNROLL for (int i = 0; i < count / 2; i++) {
            zipped[2 * i] = __builtin_shufflevector(rows[i], rows[i + count / 2], LOW_HALVES);
            zipped[2 * i + 1] = __builtin_shufflevector(rows[i], rows[i + count / 2], HIGH_HALVES);
        }
        UNROLL for (int i = 0; i < count; i++) rows[i] = zipped[i];
    }
}

/* Pack up to WIDTH contiguous columns that fill at least one vector. The last vector may overlap the one before. */
INLINE void pack_columns(float *out, Matrix x, long rows, long columns, Type type) {
    const long step = sizeof(Words) / get_item_size(type);
    for (long next = 0; next < rows; next += step) {
        const long row = MIN(next, rows - step);
        Words square[WIDTH];
        UNROLL for (int i = 0; i < WIDTH; i++)
            square[i] = __builtin_bit_cast(Words, load(move_to(x, row, MIN(i, columns - 1)).data));
        interleave(square, WIDTH); /* a pair of 16-bit values moves as one word */
        UNROLL for (int i = 0; i < WIDTH; i++) {
            float *to = out + (row + i * step / WIDTH) * TILE_COLUMNS;
            store(to, widen(square[i], type));
            if (type != FLOAT32) store(to + TILE_COLUMNS, widen(square[i] >> 16, type));
        }
    }
}

INLINE void pack_type(float *out, Matrix x, long rows, long columns, Type type) {
    const long item = get_item_size(type);
    if (x.column_stride == item && columns >= WIDTH) {
        for (long row = 0; row < rows; row++, out += TILE_COLUMNS, x.data += x.row_stride) {
            long at = 0;
            for (; at + WIDTH <= columns; at += WIDTH) store(out + at, load_widened(x.data + at * item, type));
            if (at == columns) continue;
            store(out + at, 0);
            store(out + columns - WIDTH, load_widened(x.data + (columns - WIDTH) * item, type));
        }
        return;
    }
    for (long at = 0; at < columns; at += WIDTH) {
        const long count = MIN(WIDTH, columns - at);
        if (x.row_stride == item && rows * item >= (long)sizeof(Words))
            pack_columns(out + at, move_to(x, 0, at), rows, count, type);
        else
            for (long row = 0; row < rows; row++) {
                Floats values = gather_widened(move_to(x, row, at).data, x.column_stride, count, type);
                store(out + row * TILE_COLUMNS + at, values);
            }
    }
}

/* Copy columns of b to a panel of float32. It may write up to the end of a row's last vector. */
INLINE void pack_panel(float *out, Matrix x, long rows, long columns) {
    if (x.type == FLOAT32) pack_type(out, x, rows, columns, FLOAT32);
    if (x.type == BFLOAT16) pack_type(out, x, rows, columns, BFLOAT16);
    if (x.type == FLOAT16) pack_type(out, x, rows, columns, FLOAT16);
}

/* Pack `count` rows of a, which begin at these offsets in bytes. The last one fills the rest of the strip. */
static void pack_strip(float *out, Matrix a, const long *offsets, long count, long depth) {
    const char *rows[STRIP];
    UNROLL for (int i = 0; i < STRIP; i++) rows[i] = a.data + offsets[MIN(i, count - 1)];
    if (a.column_stride != 4 || depth < WIDTH) {
        for (long k = 0; k < depth; k++)
            UNROLL for (int i = 0; i < STRIP; i++) COPY(out + k * STRIP + i, rows[i] + k * a.column_stride, 4);
        return;
    }
    for (long next = 0; next < depth; next += WIDTH) {
        const long k = MIN(next, depth - WIDTH);
        Words terms[STRIP];
        UNROLL for (int i = 0; i < STRIP; i++) terms[i] = __builtin_bit_cast(Words, load(rows[i] + 4 * k));
        interleave(terms, STRIP);
        COPY(out + k * STRIP, terms, sizeof terms);
    }
}

/* Return the number of strips that can be copied from a transposed matrix. */
INLINE long count_whole_strips(Matrix a, const long *selected, const long *tops, long tiles) {
    long whole = 0;
    while (!selected && a.row_stride == 4 && whole < tiles && tops[whole] + STRIP <= tops[tiles]) whole++;
    return whole;
}

/* Write the offsets of the rows from `bounds[0]` to `bounds[1]`. */
INLINE void list_offsets(long *offsets, Matrix a, const long *selected, const long *bounds) {
    SCALAR for (long row = bounds[0]; row < bounds[1]; row++)
        offsets[row - bounds[0]] = (selected ? selected[row] : row) * a.row_stride;
}

/* Pack the strips of a block. `tops` has the first row of each, and then the number of rows. */
static void pack_block(float *out, Matrix a, const long *selected, const long *tops, long tiles, long depth) {
    const long whole = count_whole_strips(a, selected, tops, tiles);
    for (long k = 0; whole && k < depth; k++)
        for (long i = 0; i < whole; i++) COPY(out + i * PITCH + k * STRIP, move_to(a, tops[i], k).data, 4 * STRIP);
    for (long i = whole; i < tiles; i++) {
        long offsets[STRIP];
        list_offsets(offsets, a, selected, tops + i);
        pack_strip(out + i * PITCH, a, offsets, tops[i + 1] - tops[i], depth);
    }
}

/* Round `depth` packed terms of `width` floats in place, up to the end of the last vector. */
static void round_terms(float *x, long depth, long width) {
    for (long i = 0; i < depth * width; i += WIDTH) store(x + i, round_operands(load(x + i)));
}

#ifdef __AVX512F__
#include "pairs.h"
#else
EXPORT long count_terms_per_instruction(void) { return 1; }
#define HAS_PAIRS 0
#define add_pairs FMA
#define load_pairs load_widened
#define pack_paired_panel pack_panel
#define pack_paired_block pack_block
#endif

INLINE int is_paired(Arithmetic arithmetic) { return HAS_PAIRS && arithmetic == PAIRED; }

INLINE Floats add_products(Floats a, Floats b, Floats sums, int has_pairs) {
    return has_pairs ? add_pairs(a, b, sums) : FMA(a, b, sums);
}

static void prepare_panel(float *out, Matrix x, long rows, long columns, Arithmetic arithmetic) {
    if (is_paired(arithmetic)) return pack_paired_panel(out, x, rows, columns);
    pack_panel(out, x, rows, columns);
    if (arithmetic == ROUNDED) round_terms(out, rows, TILE_COLUMNS);
}

static void prepare_block(float *out, Matrix a, const long *selected, const long *tops, long tiles, long depth,
                          Arithmetic arithmetic) {
    if (is_paired(arithmetic)) return pack_paired_block(out, a, selected, tops, tiles, depth);
    pack_block(out, a, selected, tops, tiles, depth);
    for (long i = 0; arithmetic == ROUNDED && i < tiles; i++) round_terms(out + i * PITCH, depth, STRIP);
}

INLINE void add_terms(Floats sums[][TILE_VECTORS], int rows, int vectors, int has_pairs, const float **a,
                      const float **b, int count) {
    UNROLL for (int k = 0; k < count; k++)
        UNROLL for (int i = 0; i < rows; i++)
            UNROLL for (int j = 0; j < vectors; j++) {
                const Floats right = load(*b + k * TILE_COLUMNS + j * WIDTH);
                sums[i][j] = add_products((*a)[k * STRIP + i], right, sums[i][j], has_pairs);
            }
    __builtin_prefetch(*a + 24 * STRIP);
    *a += count * STRIP;
    *b += count * TILE_COLUMNS;
}

typedef struct {
    const float *a, *b;
    float *c;
    const long *row_offsets; /* in floats from c */
    long depth;
    int adds;
    Arithmetic arithmetic;
    Prefetch next;
} Tile;

/* Compute one chain of each element of a tile. `rows` and `vectors` are constants, so the sums stay in registers.
 * The prefetches are spread out, because a burst would stall the loads. */
INLINE void compute_tile(const Tile *tile, int rows, int vectors, int has_pairs) {
    Floats sums[TILE_ROWS][TILE_VECTORS] = {0};
    const float *a = tile->a, *b = tile->b;
    float *c = tile->c;
    const long *offsets = tile->row_offsets;
    const long depth = has_pairs ? (tile->depth + 1) / 2 : tile->depth;
    const float *end = a + depth * STRIP, *last = end - depth % GROUP * STRIP;
    ROLLED for (long i = 0; i < MIN(rows, depth / GROUP); i++) {
        UNROLL for (int j = 0; j < vectors * WIDTH; j += LINE / 4) __builtin_prefetch(c + offsets[i] + j, 1, 2);
        add_terms(sums, rows, vectors, has_pairs, &a, &b, GROUP);
    }
    Prefetch next = tile->next;
    next.end = next.offset + MIN(next.end - next.offset, (last - a) / (GROUP * STRIP));
    ROLLED for (; next.offset < next.end; next.offset++) {
        __builtin_prefetch(next.base + *next.offset, 0, 2);
        add_terms(sums, rows, vectors, has_pairs, &a, &b, GROUP);
    }
    ROLLED while (a < last) add_terms(sums, rows, vectors, has_pairs, &a, &b, GROUP);
    ROLLED while (a < end) add_terms(sums, rows, vectors, has_pairs, &a, &b, 1);
    if (tile->adds) {
        UNROLL for (int i = 0; i < rows; i++)
            UNROLL for (int j = 0; j < vectors; j++) sums[i][j] += load(c + offsets[i] + j * WIDTH);
    }
    if (has_pairs || tile->arithmetic == ROUNDED) {
        UNROLL for (int i = 0; i < rows; i++)
            UNROLL for (int j = 0; j < vectors; j++) sums[i][j] = unify_nans(sums[i][j]);
    }
    UNROLL for (int i = 0; i < rows; i++)
        UNROLL for (int j = 0; j < vectors; j++) store(c + offsets[i] + j * WIDTH, sums[i][j]);
}

static __attribute__((noinline)) void dispatch_tile(const Tile *tile, long rows, long vectors) {
#define CASE(m, n) \
    if (m <= TILE_ROWS && n <= TILE_VECTORS && rows == m && vectors == n) \
        return is_paired(tile->arithmetic) ? compute_tile(tile, MIN(m, TILE_ROWS), MIN(n, TILE_VECTORS), 1) \
                                           : compute_tile(tile, MIN(m, TILE_ROWS), MIN(n, TILE_VECTORS), 0);
#define CASES(n) CASE(8, n) CASE(7, n) CASE(6, n) CASE(5, n) CASE(4, n) CASE(3, n) CASE(2, n) CASE(1, n)
    CASES(4) CASES(3) CASES(2) CASES(1)
}

/* Compute a tile whose last vector is partial. It goes through `edge`. */
static void compute_edge_tile(const Tile *tile, long rows, long columns, float *edge) {
    long offsets[TILE_ROWS];
    Tile padded = *tile;
    padded.c = edge;
    padded.row_offsets = offsets;
    for (long i = 0; i < rows; i++) {
        offsets[i] = i * TILE_COLUMNS;
        if (!tile->adds) continue;
        store(edge + offsets[i] + columns / WIDTH * WIDTH, 0);
        for (long j = 0; j < columns; j++) edge[offsets[i] + j] = tile->c[tile->row_offsets[i] + j];
    }
    dispatch_tile(&padded, rows, columns / WIDTH + 1);
    for (long i = 0; i < rows; i++)
        for (long j = 0; j < columns; j++) tile->c[tile->row_offsets[i] + j] = edge[offsets[i] + j];
}

/* Write the offset of each cache line of a panel of b, and return their number. */
static long list_lines(long *offsets, Matrix b, long depth) {
    const long item = get_item_size(b.type);
    const int is_by_rows = b.column_stride == item;
    const long runs = is_by_rows ? depth : TILE_COLUMNS, bytes = item * (is_by_rows ? TILE_COLUMNS : depth);
    long count = 0;
    for (long run = 0; run < runs; run++)
        for (long at = 0; at < bytes; at += LINE)
            offsets[count++] = run * (is_by_rows ? b.row_stride : b.column_stride) + MIN(at + LINE, bytes) - 1;
    return count;
}

/* Multiply the packed block of a by the same `depth` rows of b, one panel of columns at a time. */
static void multiply_block(Scratch *scratch, long tiles, long n, Matrix b, Tile first, int prefetches) {
    const long lines = prefetches ? list_lines(scratch->lines, b, first.depth) : 0;
    const long share = (lines + tiles - 1) / tiles;
    for (long left = 0, columns; left < n; left += columns) {
        columns = MIN(TILE_COLUMNS, n - left);
        const int leaves_one_vector = n - left > TILE_COLUMNS && n - left <= TILE_COLUMNS + WIDTH;
        if (leaves_one_vector && TILE_VECTORS > 2) columns -= WIDTH; /* a tile of one vector waits for its loads */
        prepare_panel(scratch->panel, move_to(b, 0, left), first.depth, columns, first.arithmetic);
        Tile tile = first;
        tile.next.base = (left + columns < n ? move_to(b, 0, left + columns) : move_to(b, first.depth, 0)).data;
        for (long i = 0; i < tiles; i++) {
            const long top = scratch->tops[i], count = scratch->tops[i + 1] - top;
            tile.a = scratch->block + i * PITCH;
            tile.c = first.c + left;
            tile.row_offsets = scratch->row_offsets + top;
            tile.next.offset = scratch->lines + MIN(i * share, lines);
            tile.next.end = scratch->lines + MIN((i + 1) * share, lines);
            if (columns % WIDTH) compute_edge_tile(&tile, count, columns, scratch->edge);
            else dispatch_tile(&tile, count, columns / WIDTH);
        }
    }
}

/* Like `multiply`, but only for the m `selected` rows of a and c, unless that is null. */
static void multiply_rows(Scratch *scratch, const long *selected, long m, long n, long k, Matrix a, Matrix b, float *c,
                          long stride, int adds, Arithmetic arithmetic) {
    const long blocks = (m + BLOCK_ROWS - 1) / BLOCK_ROWS;
    const long height = blocks ? ((m + blocks - 1) / blocks + TILE_ROWS - 1) / TILE_ROWS * TILE_ROWS : 0;
    for (long top = 0; top < m; top += height) {
        const long rows = MIN(height, m - top);
        SCALAR for (long i = 0; i < rows; i++)
            scratch->row_offsets[i] = (selected ? selected[top + i] : top + i) * stride;
        const long tiles = (rows + TILE_ROWS - 1) / TILE_ROWS;
        /* The rows are divided evenly, because a short tile could not hide the latency of its additions. */
        for (long i = 0; i <= tiles; i++) scratch->tops[i] = rows / tiles * i + MAX(0, i - tiles + rows % tiles);
        const long *indexes = selected ? selected + top : 0;
        for (long front = 0; front < MAX(k, 1); front += CHAIN) {
            Tile first = {.b = scratch->panel, .c = c, .depth = MIN(CHAIN, k - front), .adds = adds || front};
            first.arithmetic = arithmetic;
            Matrix block = move_to(a, selected ? 0 : top, front);
            prepare_block(scratch->block, block, indexes, scratch->tops, tiles, first.depth, arithmetic);
            multiply_block(scratch, tiles, n, move_to(b, front, 0), first, n * k >= MIN_PREFETCHED);
        }
    }
}

/* Write one chain of each element for WIDTH columns of b, and for the rows of a in `panel`.
 * `sums` gets a vector for each row. Meanwhile, it prefetches the next columns. */
INLINE void stream_type(Words *sums, const float *panel, Matrix b, long depth, Type type, Arithmetic arithmetic) {
    const int has_pairs = is_paired(arithmetic);
    const long item = get_item_size(type), words = has_pairs ? WIDTH : STREAMED_TERMS;
    Floats columns[WIDTH] = {0};
    float terms[WIDTH][STREAMED_TERMS] __attribute__((aligned(LINE)));
    ROLLED for (long front = 0; front < depth; front += STREAMED_TERMS) {
        const char *from = b.data + front * item;
        ROLLED for (int i = 0; i < WIDTH; i++, from += b.column_stride) {
            UNROLL for (int at = 0; at < STREAMED_TERMS * item; at += LINE)
                __builtin_prefetch(from + WIDTH * b.column_stride + at, 0, 2);
            UNROLL for (int at = 0; at < words; at += WIDTH) {
                const Floats values = has_pairs ? load_pairs(from, type) : load_widened(from + at * item, type);
                store(terms[i] + at, arithmetic == ROUNDED ? round_operands(values) : values);
            }
        }
        ROLLED for (long k = 0; k < words; k += 2, panel += 2 * TILE_COLUMNS)
            UNROLL for (int j = 0; j < 2; j++)
                UNROLL for (int i = 0; i < WIDTH; i++)
                    columns[i] = add_products(terms[i][k + j], load(panel + j * TILE_COLUMNS), columns[i], has_pairs);
    }
    UNROLL for (int i = 0; i < WIDTH; i++) sums[i] = __builtin_bit_cast(Words, columns[i]);
    interleave(sums, WIDTH);
}

static void stream_columns(Words *sums, const float *panel, Matrix b, long depth, Arithmetic arithmetic) {
#define STREAM(each) \
    if (arithmetic == each && b.type == FLOAT32) stream_type(sums, panel, b, depth, FLOAT32, each); \
    if (arithmetic == each && b.type == BFLOAT16) stream_type(sums, panel, b, depth, BFLOAT16, each);
    STREAM(UNROUNDED) STREAM(ROUNDED) STREAM(PAIRED)
}

/* With few rows, as in decoding, transposing the weights into panels takes about as long as multiplying them.
 * Streaming was measured to be faster only if one vector of AVX-512 holds the rows, and they fill a quarter of it. */
INLINE int can_stream(long m, long k, Matrix b) {
    const int has_whole_loads = b.type != FLOAT16 && b.row_stride == get_item_size(b.type) && k % STREAMED_TERMS == 0;
    return WIDTH == 16 && WIDTH / 4 <= m && m <= WIDTH && k && has_whole_loads;
}

/* Like `multiply`, with the operands' roles exchanged: a is the panel, and the elements of b are broadcast. */
static void multiply_streamed(Scratch *scratch, long m, long n, long k, Matrix a, Matrix b, float *c, long stride,
                              int adds, Arithmetic arithmetic) {
    for (long front = 0; front < k; front += CHAIN) {
        const long depth = MIN(CHAIN, k - front);
        prepare_panel(scratch->panel, move_to(transpose(a), front, 0), depth, m, arithmetic);
        for (long left = 0; left < n; left += WIDTH) {
            Words sums[WIDTH];
            stream_columns(sums, scratch->panel, move_to(b, front, left), depth, arithmetic);
            for (long i = 0; i < m; i++) {
                Floats values = __builtin_bit_cast(Floats, sums[i]);
                if (adds || front) values += load(c + i * stride + left);
                store(c + i * stride + left, arithmetic == UNROUNDED ? values : unify_nans(values));
            }
        }
    }
}

void multiply(Scratch *scratch, long m, long n, long k, Matrix a, Matrix b, float *c, long stride, int adds) {
    multiply_rows(scratch, 0, m, n, k, a, b, c, stride, adds, UNROUNDED);
}

EXPORT void matmul(Scratch *scratch, long n, const long *selected, long m, long k, const char *a, long a_row_stride,
                   long a_column_stride, const char *b, long b_row_stride, long b_column_stride, long b_type, float *c,
                   long stride, long adds, long arithmetic) {
    USE_IEEE_MODE;
    Matrix left = {a, a_row_stride, a_column_stride, FLOAT32};
    Matrix right = {b, b_row_stride, b_column_stride, (Type)b_type};
    const long done = !selected && can_stream(m, k, right) ? n / WIDTH * WIDTH : 0;
    if (done) multiply_streamed(scratch, m, done, k, left, right, c, stride, adds != 0, (Arithmetic)arithmetic);
    if (done == n) return;
    right = move_to(right, 0, done);
    multiply_rows(scratch, selected, m, n - done, k, left, right, c + done, stride, adds != 0, (Arithmetic)arithmetic);
}
