/* The part of matmul.c for AVX512-BF16: packing of two rounded terms in each word, and their product.
 *
 * The instructions are inline assembly, so that the compiler uses them nowhere else, and one library serves every CPU
 * with AVX-512. The first term is the high half of a word, because `vdpbf16ps` adds that product first.
 */
#define HAS_PAIRS 1
#define ZIP_HALVES(a, b) __builtin_shufflevector(a, b, LOW_HALVES, HIGH_HALVES)
#define JOIN(a, b) __builtin_shufflevector(a, b, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15)

typedef uint16_t Pairs __attribute__((ext_vector_type(2 * WIDTH)));
typedef float Strip __attribute__((ext_vector_type(STRIP)));

/* Return 2 if CPUID reports AVX512-BF16. NumPy does not list it, and under QEMU, /proc/cpuinfo describes the host. */
EXPORT long count_terms_per_instruction(void) {
    uint32_t last_subleaf, features, b, c, d;
    __asm__("cpuid" : "=a"(last_subleaf), "=b"(b), "=c"(c), "=d"(d) : "a"(7), "c"(0));
    __asm__("cpuid" : "=a"(features), "=b"(b), "=c"(c), "=d"(d) : "a"(7), "c"(1));
    return last_subleaf && features >> 5 & 1 ? 2 : 1;
}

INLINE Floats add_pairs(Floats a, Floats b, Floats sums) {
    __asm__("vdpbf16ps %2, %1, %0" : "+v"(sums) : "v"(a), "v"(b));
    return sums;
}

INLINE Floats drop_tiny(Pairs x) { return __builtin_bit_cast(Floats, (x & 0x7fff) >= MIN_OPERAND ? x : 0); }

INLINE Pairs round_both(Floats low, Floats high) {
    Pairs both;
    __asm__("vcvtne2ps2bf16 %2, %1, %0" : "=v"(both) : "v"(high), "v"(low));
    return both;
}

/* Pair each lane of one vector with the same lane of the other. */
INLINE Floats pair_up(Floats first, Floats second) {
    const Pairs both = round_both(second, first);
    return drop_tiny(ZIP_HALVES(both.lo, both.hi));
}

/* Read 2 * WIDTH consecutive terms. */
INLINE Floats load_pairs(const char *from, Type type) {
    const long half = WIDTH * get_item_size(type);
    Words words = __builtin_bit_cast(Words, load(from));
    if (type != BFLOAT16)
        words = __builtin_bit_cast(Words, round_both(load_widened(from, type), load_widened(from + half, type)));
    return drop_tiny(__builtin_bit_cast(Pairs, words << 16 | words >> 16));
}

/* Read WIDTH columns of two rows. */
INLINE Floats load_two_rows(const char *from, long stride, Type type) {
    if (type != BFLOAT16) return pair_up(load_widened(from, type), load_widened(from + stride, type));
    Halves first, second;
    COPY(&first, from, sizeof first);
    COPY(&second, from + stride, sizeof second);
    return drop_tiny(ZIP_HALVES(second, first));
}

/* Pair `depth` packed terms of `width` floats in place. A missing last term is zero, which changes no sum. */
INLINE void pair_terms(float *x, long depth, long width) {
    if (depth % 2) __builtin_memset(x + depth * width, 0, 4 * width);
    for (long k = 0; k < depth; k += width == STRIP ? 4 : 2)
        UNROLL for (long at = 0; at < width; at += WIDTH) {
            const Floats low = load(x + k * width + at), high = load(x + k * width + MAX(width, WIDTH) + at);
            const Floats pairs = width == STRIP ? pair_up(JOIN(low.lo, high.lo), JOIN(low.hi, high.hi)) : pair_up(low, high);
            store(x + k / 2 * width + at, pairs);
        }
}

/* Pack a panel in one pass, or return 0 if its shape or layout does not allow that. */
INLINE int pack_paired_type(float *out, Matrix x, long rows, long columns, Type type) {
    const long item = get_item_size(type);
    if (x.column_stride == item && columns % WIDTH == 0 && rows % 2 == 0) {
        for (long row = 0; row < rows; row += 2, out += TILE_COLUMNS, x.data += 2 * x.row_stride)
            for (long at = 0; at < columns; at += WIDTH)
                store(out + at, load_two_rows(x.data + at * item, x.row_stride, type));
        return 1;
    }
    if (x.row_stride != item || rows < 2 * WIDTH || rows % 2) return 0;
    for (long at = 0; at < columns; at += WIDTH)
        for (long next = 0; next < rows; next += 2 * WIDTH) {
            const long row = MIN(next, rows - 2 * WIDTH);
            Words square[WIDTH];
            UNROLL for (int i = 0; i < WIDTH; i++)
                square[i] = __builtin_bit_cast(Words, load_pairs(move_to(x, row, MIN(at + i, columns - 1)).data, type));
            interleave(square, WIDTH);
            UNROLL for (int i = 0; i < WIDTH; i++) COPY(out + (row / 2 + i) * TILE_COLUMNS + at, square + i, LINE);
        }
    return 1;
}

/* Like `pack_panel`. */
static void pack_paired_panel(float *out, Matrix x, long rows, long columns) {
    if (x.type == FLOAT32 && pack_paired_type(out, x, rows, columns, FLOAT32)) return;
    if (x.type == BFLOAT16 && pack_paired_type(out, x, rows, columns, BFLOAT16)) return;
    pack_panel(out, x, rows, columns);
    pair_terms(out, rows, TILE_COLUMNS);
}

/* Like `pack_strip`. */
static void pack_paired_strip(float *out, Matrix a, const long *offsets, long count, long depth) {
    if (a.column_stride != 4 || depth < 2 * WIDTH || depth % 2) {
        pack_strip(out, a, offsets, count, depth);
        pair_terms(out, depth, STRIP);
        return;
    }
    for (long next = 0; next < depth; next += 2 * WIDTH) {
        const long k = MIN(next, depth - 2 * WIDTH);
        Words terms[STRIP];
        UNROLL for (int i = 0; i < STRIP; i++)
            terms[i] = __builtin_bit_cast(Words, load_pairs(a.data + offsets[MIN(i, count - 1)] + 4 * k, FLOAT32));
        interleave(terms, STRIP);
        COPY(out + k / 2 * STRIP, terms, sizeof terms);
    }
}

/* Like `pack_block`. */
static void pack_paired_block(float *out, Matrix a, const long *selected, const long *tops, long tiles, long depth) {
    const long whole = count_whole_strips(a, selected, tops, tiles);
    for (long k = 0; whole && k < depth; k += 2)
        for (long i = 0; i < whole; i++) {
            Strip first, second = 0;
            COPY(&first, move_to(a, tops[i], k).data, sizeof first);
            if (k + 1 < depth) COPY(&second, move_to(a, tops[i], k + 1).data, sizeof second);
            const Floats pairs = pair_up(JOIN(first, first), JOIN(second, second));
            COPY(out + i * PITCH + k / 2 * STRIP, &pairs, sizeof first);
        }
    for (long i = whole; i < tiles; i++) {
        long offsets[STRIP];
        list_offsets(offsets, a, selected, tops + i);
        pack_paired_strip(out + i * PITCH, a, offsets, tops[i + 1] - tops[i], depth);
    }
}
