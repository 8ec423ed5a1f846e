/* The kernels that compute each row, or each element, independently of the others. Matrices are contiguous. */
#include "arithmetic.h"

INLINE float find_inverse_rms(const float *x, long width, float eps) {
    return 1 / __builtin_sqrtf((float)(sum_row(x, x, width) / width) + eps);
}

EXPORT void rms_norm(long rows, long width, const float *restrict x, const float *restrict weight, float *restrict y,
                     float eps) {
    USE_IEEE_MODE;
    for (long row = 0; row < rows; row++, x += width, y += width) {
        float scale = find_inverse_rms(x, width, eps);
        for (long i = 0; i < width; i++) y[i] = x[i] * scale * weight[i];
    }
}

/* `d_weight` is null, or has room for one row per chain of rows. It must be zero. */
EXPORT void differentiate_rms_norm(long rows, long width, const float *restrict x, const float *restrict weight,
                                   const float *restrict d_y, float *restrict d_x, float *restrict d_weight, float eps) {
    USE_IEEE_MODE;
    for (long row = 0; row < rows; row++, x += width, d_y += width, d_x += width) {
        float scale = find_inverse_rms(x, width, eps);
        for (long i = 0; i < width; i++) d_x[i] = d_y[i] * weight[i];
        float along = (float)(sum_row(d_x, x, width) / width) * scale;
        for (long i = 0; i < width; i++) d_x[i] = (d_x[i] - x[i] * scale * along) * scale;
        if (!d_weight) continue;
        float *chain = d_weight + row / CHAIN * width;
        for (long i = 0; i < width; i++) chain[i] = FMA(d_y[i], x[i] * scale, chain[i]);
    }
}

INLINE void rotate_pairs(const float *restrict x, float *restrict y, const float *restrict angles, long pairs, long step,
                         long distance, float sign) {
    for (long i = 0; i < pairs; i++) {
        float first = x[i * step], second = x[i * step + distance];
        float cosine = angles[i], sine = angles[pairs + i] * sign;
        y[i * step] = first * cosine - second * sine;
        y[i * step + distance] = second * cosine + first * sine;
    }
}

/* Apply RoPE to the first 2 * pairs values of each head. A row of `table` has one position's cosines, and then its
 * sines. A `sign` of -1 gives the gradient. */
EXPORT void rotate(long rows, long heads, long size, long pairs, long is_interleaved, const float *restrict x,
                   const float *restrict table, const long *positions, float *restrict y, float sign) {
    USE_IEEE_MODE;
    for (long row = 0; row < rows; row++)
        for (long head = 0; head < heads; head++, x += size, y += size) {
            const float *angles = table + positions[row] * 2 * pairs;
            if (is_interleaved) rotate_pairs(x, y, angles, pairs, 2, 1, sign);
            else rotate_pairs(x, y, angles, pairs, 1, pairs, sign);
            for (long i = 2 * pairs; i < size; i++) y[i] = x[i];
        }
}

/* Compute g * sigmoid(a g + b g^3) * up. That is SwiGLU for a = 1 and b = 0, and with other factors GeGLU. */
EXPORT void gate(long n, const float *restrict g, const float *restrict up, float *restrict y, float a, float b) {
    USE_IEEE_MODE;
    for (long i = 0; i < n; i++) y[i] = g[i] * sigmoid(g[i] * FMA(b * g[i], g[i], a)) * up[i];
}

EXPORT void differentiate_gate(long n, const float *restrict g, const float *restrict up, const float *restrict d_y,
                               float *restrict d_g, float *restrict d_up, float a, float b) {
    USE_IEEE_MODE;
    for (long i = 0; i < n; i++) {
        float share = sigmoid(g[i] * FMA(b * g[i], g[i], a));
        float activation = g[i] * share;
        d_g[i] = d_y[i] * up[i] * FMA(activation * (1 - share), FMA(3 * b * g[i], g[i], a), share);
        d_up[i] = d_y[i] * activation;
    }
}

/* Return log((1 + z) / (1 - z)) for |z| <= 1/3. */
INLINE double twice_atanh(double z) {
    double series = 0;
    UNROLL for (int power = 15; power > 0; power -= 2) series = series * z * z + 1.0 / power;
    return 2 * z * series;
}

/* Return log(x) for x >= 1, as n log(2) + 2 atanh(z). */
static double logarithm(double x) {
    int halvings = 0;
    for (; x > 1.4 && halvings < 128; halvings++) x /= 2;
    return twice_atanh((x - 1) / (x + 1)) + halvings * 0.6931471805599453;
}

typedef enum { EXP, SIGMOID, SOFTPLUS } Function;

INLINE float exponential_or_infinity(float x) { return x > 88 ? __builtin_inff() : exponential(x); }

INLINE float softplus(float x) {
    double small = exponential(-__builtin_fabsf(x));
    return (x < 0 ? 0 : x) + twice_atanh(small / (2 + small));
}

EXPORT void apply_function(long n, long function, const float *restrict x, float *restrict y) {
    USE_IEEE_MODE;
    if (function == EXP) for (long i = 0; i < n; i++) y[i] = exponential_or_infinity(x[i]);
    if (function == SIGMOID) for (long i = 0; i < n; i++) y[i] = sigmoid(x[i]);
    if (function == SOFTPLUS) for (long i = 0; i < n; i++) y[i] = softplus(x[i]);
}

EXPORT void differentiate_function(long n, long function, const float *restrict x, const float *restrict d_y,
                                   float *restrict d_x) {
    USE_IEEE_MODE;
    if (function == EXP) for (long i = 0; i < n; i++) d_x[i] = d_y[i] * exponential_or_infinity(x[i]);
    if (function == SIGMOID) for (long i = 0; i < n; i++) d_x[i] = d_y[i] * (sigmoid(x[i]) * sigmoid(-x[i]));
    if (function == SOFTPLUS) for (long i = 0; i < n; i++) d_x[i] = d_y[i] * sigmoid(x[i]);
}

/* Replace each row by its softmax. The rows are `stride` floats apart. `statistics` gets all logsumexps, then all
 * maxima, and then all factors that normalize the exponentials. */
EXPORT void softmax(long rows, long width, long stride, float *x, float *statistics) {
    USE_IEEE_MODE;
    for (long row = 0; row < rows; row++, x += stride) {
        float top = exponentiate_row(x, width, 1);
        double total = sum_row(x, 0, width);
        statistics[row] = logarithm(total) + top;
        statistics[rows + row] = top;
        statistics[2 * rows + row] = 1 / total;
        scale_row(x, width, 1 / total);
    }
}

/* Compute some columns of `softmax` again, from their logits. */
EXPORT void repeat_softmax(long rows, long width, long stride, float *restrict x, const float *restrict maxima,
                           const float *restrict factors) {
    USE_IEEE_MODE;
    for (long row = 0; row < rows; row++, x += stride)
        for (long i = 0; i < width; i++) x[i] = exponential(x[i] - maxima[row]) * factors[row];
}

INLINE float drop_below(float x, float limit) { return __builtin_fabsf(x) < limit ? 0 : x; }

/* Update a weight and its moments. `step_size` and `eps` include the bias correction.
 *
 * The limits keep the decaying moments from becoming subnormal, and hide how a CPU has flushed a tiny gradient. */
EXPORT void adamw(long n, float *restrict weight, float *restrict mean, float *restrict square,
                  const float *restrict gradient, float step_size, float beta1, float beta2, float eps, float decay_factor) {
    USE_IEEE_MODE;
    for (long i = 0; i < n; i++) {
        float g = drop_below(gradient[i], 0x1p-55f);
        mean[i] = drop_below(beta1 * mean[i] + (1 - beta1) * g, 0x1p-80f);
        square[i] = drop_below(beta2 * square[i] + (1 - beta2) * g * g, 0x1p-122f);
        weight[i] = weight[i] * decay_factor - step_size * mean[i] / (__builtin_sqrtf(square[i]) + eps);
    }
}

/* Return the sum of squares in the order of NumPy's pairwise summation, which defines the gradient norm. */
static double add_squares(const float *x, long n) {
    if (n > 128) {
        const long half = n / 16 * 8;
        return add_squares(x, half) + add_squares(x + half, n - half);
    }
    typedef float Eight __attribute__((ext_vector_type(8)));
    typedef double Doubles __attribute__((ext_vector_type(8)));
    Doubles sums = 0;
    long i = 0;
    for (; i + 8 <= n; i += 8) {
        Eight values;
        COPY(&values, x + i, sizeof values);
        Doubles wide = __builtin_convertvector(values, Doubles);
        sums += wide * wide;
    }
    double total = ((sums[0] + sums[1]) + (sums[2] + sums[3])) + ((sums[4] + sums[5]) + (sums[6] + sums[7]));
    for (; i < n; i++) total += (double)x[i] * x[i];
    return total;
}

/* Write the sum of squares of each block. Like the NumPy code in square_sums.py, it flushes as its caller does. */
EXPORT void add_block_squares(long n, long block, const float *x, double *sums) {
    for (long i = 0; i < n; i += block) sums[i / block] = add_squares(x + i, MIN(block, n - i));
}
