// What MindSpore's kernels leave in memory when their launches do nothing.
#include <dlfcn.h>
#include <string.h>

// The plugin's memory pool returns zeros, so that each result is zero instead of an earlier tensor's bytes.
#define ALLOCATE "N9mindspore6device21DynamicMemPoolBestFit14AllocTensorMemEmbbj"
#define RETURN_ZEROS(name, symbol)                                                                      \
  void *name(void *, size_t, bool, bool, unsigned) asm(symbol);                                         \
  void *name(void *pool, size_t size, bool is_persistent, bool recycles, unsigned stream) {             \
    void *original = dlsym(dlopen("libmindspore_memory_pool.so", RTLD_LAZY), symbol);            \
    void *memory = ((decltype(name) *)original)(pool, size, is_persistent, recycles, stream);           \
    return memory ? memset(memory, 0, size) : memory;                                                   \
  }
RETURN_ZEROS(allocate, "_Z" ALLOCATE)
RETURN_ZEROS(allocate_through_base_class, "_ZTv0_n48_" ALLOCATE)

// The plugin reads the length of a range from the first half of its kernel.
enum cudaError { SUCCESS };
enum class DynamicRangeErrorCode { OK };
struct CUstream_st;

template <typename T>
cudaError CudaValidateInputAndInferShape(const T *start, const T *end, const T *step, long *length,
                                         DynamicRangeErrorCode *error, long, CUstream_st *) {
  *length = 0;
  for (T value = *start; *step > 0 ? value < *end : *step < 0 && value > *end; value += *step) ++*length;
  *error = DynamicRangeErrorCode::OK;
  return SUCCESS;
}

__attribute__((used)) static void *instances[] = {
    (void *)CudaValidateInputAndInferShape<int>,
    (void *)CudaValidateInputAndInferShape<long>,
    (void *)CudaValidateInputAndInferShape<float>,
};
