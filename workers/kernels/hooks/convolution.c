/* Runs MindSpore's convolutions in the memory formats that oneDNN prefers; see compute/internals/convolutions.py.
 *
 * Three functions replace imports of MindSpore's CPU operators. For a convolution, MindSpore gets a primitive whose
 * formats oneDNN has chosen, and each execution reorders the operands into them and the result back. Every other
 * primitive passes through. An error is returned to MindSpore: another kernel would give this rank other results.
 */
#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>

#define EXPORT __attribute__((visibility("default")))
#define PAGE_BYTES 4096
#define BUCKETS 509

/* The types, constants and functions of oneDNN 3's C interface. MindSpore's wheel has no headers for it. */
typedef void *Handle;
typedef const int64_t *Sizes;
typedef struct {
    int role;
    Handle memory;
} Argument;

enum { SUCCESS, OUT_OF_MEMORY, INVALID_ARGUMENTS };
enum { QUERY_ENGINE = 1, QUERY_KIND = 2, QUERY_PROPAGATION = 11, QUERY_STRIDES = 14 };
enum { QUERY_ARGUMENT = 255, QUERY_RANK, QUERY_SIZES, QUERY_TYPE };
enum { SOURCE = 1, DESTINATION = 17, WEIGHTS = 33, BIAS = 41, SCRATCHPAD = 80, GRADIENT = 128 };
enum { CONVOLUTION = 5, BACKWARD_DATA = 160, BACKWARD_WEIGHTS = 192 };
enum { DIRECT = 1, ANY_FORMAT = 1, USER_SCRATCHPAD = 1 };

#define GEOMETRY Sizes, Sizes, Sizes, Sizes
#define FUNCTIONS(X)                                                                                                   \
    X(int, convolution_backward_data_primitive_desc_create, Handle *, Handle, int, Handle, Handle, Handle, GEOMETRY,   \
      Handle, Handle)                                                                                                  \
    X(int, convolution_backward_weights_primitive_desc_create, Handle *, Handle, int, Handle, Handle, Handle, Handle,  \
      GEOMETRY, Handle, Handle)                                                                                        \
    X(int, convolution_forward_primitive_desc_create, Handle *, Handle, int, int, Handle, Handle, Handle, Handle,      \
      GEOMETRY, Handle)                                                                                                \
    X(int, memory_create, Handle *, Handle, Handle, void *)                                                            \
    X(int, memory_desc_create_with_tag, Handle *, int, Sizes, int, int)                                                \
    X(int, memory_desc_destroy, Handle)                                                                                \
    X(size_t, memory_desc_get_size, Handle)                                                                            \
    X(int, memory_desc_query, Handle, int, void *)                                                                     \
    X(int, memory_destroy, Handle)                                                                                     \
    X(int, post_ops_len, Handle)                                                                                       \
    X(int, primitive_attr_create, Handle *)                                                                            \
    X(int, primitive_attr_get_post_ops, Handle, Handle *)                                                              \
    X(int, primitive_attr_set_scratchpad_mode, Handle, int)                                                            \
    X(int, primitive_create, Handle *, Handle)                                                                         \
    X(int, primitive_desc_destroy, Handle)                                                                             \
    X(int, primitive_desc_get_attr, Handle, Handle *)                                                                  \
    X(int, primitive_desc_query, Handle, int, int, void *)                                                             \
    X(Handle, primitive_desc_query_md, Handle, int, int)                                                               \
    X(int, primitive_destroy, Handle)                                                                                  \
    X(int, primitive_execute, Handle, Handle, int, const Argument *)                                                   \
    X(int, reorder_primitive_desc_create, Handle *, Handle, Handle, Handle, Handle, Handle)                            \
    X(int, stream_wait, Handle)

#define DECLARE(result, name, ...) result (*name)(__VA_ARGS__);
static struct {
    FUNCTIONS(DECLARE)
} dnnl;

#define TRY(call)                                                                                                      \
    do {                                                                                                               \
        const int status_ = (call);                                                                                    \
        if (status_) return status_;                                                                                   \
    } while (0)

/* The tensors of a forward pass. A backward pass has the gradients of some of them instead. */
enum { INPUT, FILTER, OUTPUT, TENSORS };

typedef struct Convolution {
    struct Convolution *next;
    Handle engine;
    Handle descriptor;
    Handle primitive;
    Handle reorders[TENSORS];
    int written; /* the tensor that the primitive computes */
    /* These have one more entry for the scratchpad. */
    int roles[TENSORS + 1];
    Handle formats[TENSORS + 1];
    size_t offsets[TENSORS + 1];
    size_t buffer_bytes;
} Convolution;

/* Memory for the reordered tensors. There are as many buffers as convolutions have run at the same time. */
typedef struct Buffer {
    struct Buffer *next;
    size_t bytes;
    char *data;
} Buffer;

static Handle attributes;
static Convolution *convolutions[BUCKETS];
static Buffer *idle_buffers;
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER; /* guards both lists, and is not held while a kernel runs */

static void lock(void) { pthread_mutex_lock(&mutex); }

static void unlock(void) { pthread_mutex_unlock(&mutex); }

/* Returns the link to the convolution with this primitive, or else the null link at the end of its bucket. */
static Convolution **find_link(Handle primitive) {
    Convolution **link = &convolutions[(uintptr_t)primitive % BUCKETS];
    while (*link && (*link)->primitive != primitive) link = &(*link)->next;
    return link;
}

static void free_convolution(Convolution *self) {
    for (int i = 0; i < TENSORS; i++) dnnl.primitive_destroy(self->reorders[i]);
    dnnl.primitive_destroy(self->primitive);
    dnnl.primitive_desc_destroy(self->descriptor);
    free(self);
}

static Handle get_format(Handle descriptor, int role) {
    return dnnl.primitive_desc_query_md(descriptor, QUERY_ARGUMENT, role);
}

/* MindSpore adds biases and applies activations in other operators. A fused convolution would stay as it is. */
static bool is_unfused_convolution(Handle plain) {
    int kind = 0;
    Handle options;
    Handle post_ops;
    if (dnnl.primitive_desc_query(plain, QUERY_KIND, 0, &kind) || kind != CONVOLUTION) return false;
    if (dnnl.primitive_desc_get_attr(plain, &options)) return false;
    if (dnnl.primitive_attr_get_post_ops(options, &post_ops) || dnnl.post_ops_len(post_ops)) return false;
    return !dnnl.memory_desc_get_size(get_format(plain, BIAS)) &&
           !dnnl.memory_desc_get_size(get_format(plain, BIAS + GRADIENT));
}

/* Describes a tensor with the shape and type of `plain`, whose format oneDNN may choose. */
static int create_open_format(Handle *format, Handle plain) {
    int rank;
    int type;
    Sizes sizes;
    TRY(dnnl.memory_desc_query(plain, QUERY_RANK, &rank));
    TRY(dnnl.memory_desc_query(plain, QUERY_SIZES, &sizes));
    TRY(dnnl.memory_desc_query(plain, QUERY_TYPE, &type));
    return dnnl.memory_desc_create_with_tag(format, rank, sizes, type, ANY_FORMAT);
}

/* Creates the descriptor of the same convolution as `plain`. The caller destroys the formats in `open`. */
static int describe(Convolution *self, Handle plain, Handle open[TENSORS]) {
    int pass;
    Sizes g[4]; /* the strides, the dilations, and the padding before and after */
    TRY(dnnl.primitive_desc_query(plain, QUERY_ENGINE, 0, &self->engine));
    TRY(dnnl.primitive_desc_query(plain, QUERY_PROPAGATION, 0, &pass));
    for (int i = 0; i < 4; i++) TRY(dnnl.primitive_desc_query(plain, QUERY_STRIDES + i, 0, &g[i]));
    self->written = pass == BACKWARD_DATA ? INPUT : pass == BACKWARD_WEIGHTS ? FILTER : OUTPUT;
    self->roles[INPUT] = SOURCE + (self->written == INPUT ? GRADIENT : 0);
    self->roles[FILTER] = WEIGHTS + (self->written == FILTER ? GRADIENT : 0);
    self->roles[OUTPUT] = DESTINATION + (self->written == OUTPUT ? 0 : GRADIENT);
    self->roles[TENSORS] = SCRATCHPAD;
    for (int i = 0; i < TENSORS; i++) TRY(create_open_format(&open[i], get_format(plain, self->roles[i])));
    if (self->written == INPUT)
        return dnnl.convolution_backward_data_primitive_desc_create(&self->descriptor, self->engine, DIRECT,
            open[INPUT], open[FILTER], open[OUTPUT], g[0], g[1], g[2], g[3], NULL, attributes);
    if (self->written == FILTER)
        return dnnl.convolution_backward_weights_primitive_desc_create(&self->descriptor, self->engine, DIRECT,
            open[INPUT], open[FILTER], NULL, open[OUTPUT], g[0], g[1], g[2], g[3], NULL, attributes);
    return dnnl.convolution_forward_primitive_desc_create(&self->descriptor, self->engine, pass, DIRECT,
        open[INPUT], open[FILTER], NULL, open[OUTPUT], g[0], g[1], g[2], g[3], attributes);
}

static int create_reorder(Handle *reorder, Handle engine, Handle from, Handle to) {
    Handle descriptor;
    TRY(dnnl.reorder_primitive_desc_create(&descriptor, from, engine, to, engine, NULL));
    const int status = dnnl.primitive_create(reorder, descriptor);
    dnnl.primitive_desc_destroy(descriptor);
    return status;
}

static int prepare(Convolution *self, Handle plain) {
    Handle open[TENSORS] = {0};
    const int status = describe(self, plain, open);
    for (int i = 0; i < TENSORS; i++) dnnl.memory_desc_destroy(open[i]);
    TRY(status);
    TRY(dnnl.primitive_create(&self->primitive, self->descriptor));
    for (int i = 0; i <= TENSORS; i++) {
        self->formats[i] = get_format(self->descriptor, self->roles[i]);
        self->offsets[i] = self->buffer_bytes;
        self->buffer_bytes += (dnnl.memory_desc_get_size(self->formats[i]) / PAGE_BYTES + 1) * PAGE_BYTES;
    }
    for (int i = 0; i < TENSORS; i++) {
        const Handle given = get_format(plain, self->roles[i]);
        if (i == self->written) TRY(create_reorder(&self->reorders[i], self->engine, self->formats[i], given));
        else TRY(create_reorder(&self->reorders[i], self->engine, given, self->formats[i]));
    }
    return SUCCESS;
}

static int reorder(Handle primitive, Handle stream, Handle from, Handle to) {
    return dnnl.primitive_execute(primitive, stream, 2, (Argument[]){{SOURCE, from}, {DESTINATION, to}});
}

/* The caller destroys the memory objects in `own`. */
static int run(const Convolution *self, Handle stream, const Handle given[TENSORS], char *data, Argument *own) {
    for (int i = 0; i <= TENSORS; i++) {
        own[i].role = self->roles[i];
        TRY(dnnl.memory_create(&own[i].memory, self->formats[i], self->engine, data + self->offsets[i]));
    }
    for (int i = 0; i < TENSORS; i++)
        if (i != self->written) TRY(reorder(self->reorders[i], stream, given[i], own[i].memory));
    TRY(dnnl.primitive_execute(self->primitive, stream, TENSORS + 1, own));
    TRY(reorder(self->reorders[self->written], stream, own[self->written].memory, given[self->written]));
    return dnnl.stream_wait(stream);
}

/* Returns a buffer, whose `data` is null if that much memory is not available. */
static Buffer *take_buffer(size_t bytes) {
    lock();
    Buffer *buffer = idle_buffers;
    if (buffer) idle_buffers = buffer->next;
    unlock();
    if (!buffer) buffer = calloc(1, sizeof *buffer);
    if (buffer && buffer->bytes < bytes) {
        free(buffer->data);
        buffer->data = aligned_alloc(PAGE_BYTES, bytes);
        buffer->bytes = buffer->data ? bytes : 0;
    }
    return buffer;
}

static void return_buffer(Buffer *buffer) {
    lock();
    buffer->next = idle_buffers;
    idle_buffers = buffer;
    unlock();
}

/* Looks up oneDNN's functions in the loaded library. Linking would need its symbols in the global scope, where they
 * could replace those of another copy, such as PyTorch's. Call it once. Returns whether all of them exist. */
EXPORT int bind_onednn(void *library) {
#define BIND(result, name, ...) if (!(dnnl.name = dlsym(library, "dnnl_" #name))) return false;
    FUNCTIONS(BIND)
    /* Otherwise each cached primitive would keep a scratchpad of its own. */
    if (dnnl.primitive_attr_create(&attributes)) return false;
    if (dnnl.primitive_attr_set_scratchpad_mode(attributes, USER_SCRATCHPAD)) return false;
    return !pthread_atfork(lock, unlock, unlock);
}

EXPORT int create_primitive(Handle *primitive, Handle plain) {
    if (!is_unfused_convolution(plain)) return dnnl.primitive_create(primitive, plain);
    Convolution *self = calloc(1, sizeof *self);
    if (!self) return OUT_OF_MEMORY;
    const int status = prepare(self, plain);
    if (status) {
        free_convolution(self);
        return status;
    }
    lock();
    *find_link(self->primitive) = self;
    unlock();
    *primitive = self->primitive;
    return SUCCESS;
}

EXPORT int execute_primitive(Handle primitive, Handle stream, int count, const Argument *arguments) {
    lock();
    const Convolution *self = *find_link(primitive);
    unlock();
    if (!self) return dnnl.primitive_execute(primitive, stream, count, arguments);
    Handle given[TENSORS] = {0};
    for (int i = 0; i < TENSORS; i++) {
        for (int j = 0; j < count; j++)
            if (arguments[j].role == self->roles[i]) given[i] = arguments[j].memory;
        if (!given[i]) return INVALID_ARGUMENTS;
    }
    Buffer *buffer = take_buffer(self->buffer_bytes);
    if (!buffer) return OUT_OF_MEMORY;
    Argument own[TENSORS + 1] = {0};
    const int status = buffer->data ? run(self, stream, given, buffer->data, own) : OUT_OF_MEMORY;
    for (int i = 0; i <= TENSORS; i++) dnnl.memory_destroy(own[i].memory);
    return_buffer(buffer);
    return status;
}

EXPORT int destroy_primitive(Handle primitive) {
    lock();
    Convolution **link = find_link(primitive);
    Convolution *self = *link;
    if (self) *link = self->next;
    unlock();
    if (!self) return dnnl.primitive_destroy(primitive);
    free_convolution(self);
    return SUCCESS;
}
