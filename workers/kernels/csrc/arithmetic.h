/* The arithmetic that all kernels share. docs/decisions/runtime.md defines the order of operations.
 *
 * Only +, -, *, /, sqrt and fma are used, whose results IEEE 754 defines. The compiler may vectorize any loop, but must
 * neither reorder nor contract operations (-ffp-contract=off). A change to any result needs a new kernel version.
 */
#pragma once
#include <stdint.h>

/* The terms of one chain of additions. One chain over a whole vocabulary would lose a decimal digit. */
#define CHAIN 576
/* The interleaved partial sums of a row. */
#define LANES 16
/* Smaller exponentials are zero, so that products with them are rarely subnormal, which is slow. */
#define MIN_EXPONENT -40.0f

#define EXPORT __attribute__((visibility("default")))
#define INLINE static inline __attribute__((always_inline))
#define UNROLL _Pragma("clang loop unroll(full)")
#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))
#define FMA __builtin_elementwise_fma
#define COPY __builtin_memcpy

typedef float Lanes __attribute__((ext_vector_type(LANES)));

/* Ranks flush subnormals, but x86-64 and aarch64 flush different results. Each kernel therefore turns that off. */
#ifdef __x86_64__
#define IEEE_MODE 0x1fa0
INLINE uint64_t read_mode(void) { return __builtin_ia32_stmxcsr(); }
INLINE void write_mode(const uint64_t *mode) { __asm__ volatile("ldmxcsr %0" ::"m"(*mode) : "memory"); }
#else
#define IEEE_MODE 0
INLINE uint64_t read_mode(void) { return __builtin_arm_rsr64("fpcr"); }
INLINE void write_mode(const uint64_t *mode) { __asm__ volatile("msr fpcr, %0" ::"r"(*mode) : "memory"); }
#endif
#define USE_IEEE_MODE                                                               \
    const uint64_t callers_mode __attribute__((cleanup(write_mode))) = read_mode(); \
    write_mode(&(uint64_t){IEEE_MODE})

typedef union {
    float value;
    uint32_t bits;
} Word;

INLINE float from_bits(uint32_t bits) { return (Word){.bits = bits}.value; }
INLINE uint32_t to_bits(float value) { return (Word){.value = value}.bits; }

/* Read up to LANES of n values, and give the other lanes the value `fill`. */
INLINE void load_lanes(Lanes *lanes, const float *x, long n, float fill) {
    if (n >= LANES) {
        COPY(lanes, x, sizeof *lanes);
        return;
    }
    float padded[LANES];
    for (long i = 0; i < LANES; i++) padded[i] = i < n ? x[i] : fill;
    COPY(lanes, padded, sizeof *lanes);
}

/* Return the sum of x * y, or of x if y is null. Element i goes to lane i % LANES, and the lanes are added by halving. */
INLINE float sum_chain(const float *x, const float *y, long n) {
    Lanes sums = 0, left, right = 1;
    for (long i = 0; i < n; i += LANES) {
        load_lanes(&left, x + i, n - i, 0);
        if (y) load_lanes(&right, y + i, n - i, 0);
        sums = FMA(left, right, sums);
    }
    __auto_type eight = sums.lo + sums.hi;
    __auto_type four = eight.lo + eight.hi;
    __auto_type two = four.lo + four.hi;
    return two.x + two.y;
}

/* Like `sum_chain`, for any length. Appended zeros do not change the result. */
INLINE double sum_row(const float *x, const float *y, long n) {
    double total = 0;
    for (long i = 0; i < n; i += CHAIN) total += sum_chain(x + i, y ? y + i : 0, MIN(CHAIN, n - i));
    return total;
}

/* Return the maximum of the values that are not NaN. */
INLINE float find_maximum(const float *x, long n) {
    Lanes tops = -__builtin_inff(), values;
    for (long i = 0; i < n; i += LANES) {
        load_lanes(&values, x + i, n - i, -__builtin_inff());
        tops = __builtin_elementwise_max(tops, values);
    }
    /* __builtin_reduce_max would compare the lanes one by one. */
    __auto_type eight = __builtin_elementwise_max(tops.lo, tops.hi);
    __auto_type four = __builtin_elementwise_max(eight.lo, eight.hi);
    __auto_type two = __builtin_elementwise_max(four.lo, four.hi);
    return __builtin_elementwise_max(two.x, two.y);
}

/* Return exp(x) for x <= 88, as 2^n exp(r) with |r| <= log(2) / 2. A NaN stays a NaN. */
INLINE float exponential(float x) {
    const float rounding = 0x1.8p23f; /* its sum with a number has the nearest integer in the low bits */
    float biased = FMA(x, 0x1.715476p0f, rounding);
    float n = biased - rounding;
    float r = FMA(n, 0x1.05c61p-29f, FMA(n, -0x1.62e43p-1f, x));
    static const float taylor[] = {1.f / 720, 1.f / 120, 1.f / 24, 1.f / 6, .5f, 1, 1};
    float series = 1.f / 5040;
    UNROLL for (int i = 0; i < 7; i++) series = FMA(series, r, taylor[i]);
    uint32_t power = x < MIN_EXPONENT ? 0 : (to_bits(biased) + 127) << 23;
    return x < MIN_EXPONENT ? 0 : series * from_bits(power);
}

INLINE float sigmoid(float x) {
    float small = exponential(-__builtin_fabsf(x));
    return (x < 0 ? small : 1) / (1 + small);
}

/* Replace x by exp(scale * (x - max x)), and return the maximum. */
INLINE float exponentiate_row(float *x, long n, float scale) {
    float top = find_maximum(x, n);
    for (long i = 0; i < n; i++) x[i] = exponential((x[i] - top) * scale);
    return top;
}

INLINE void scale_row(float *x, long n, float factor) {
    for (long i = 0; i < n; i++) x[i] *= factor;
}
