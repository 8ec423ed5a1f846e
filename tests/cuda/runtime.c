// The memory and the properties of one Ampere GPU. Copies are synchronous.
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

enum { SUCCESS = 0, OUT_OF_MEMORY = 2 };
static const size_t MEMORY_BYTES = 16ul << 30;

// CUDA 11's cudaDeviceProp.
struct properties {
  char name[256], uuid[16], luid[8];
  unsigned luid_mask;
  size_t memory, shared_memory;
  int registers, warp;
  size_t pitch;
  int threads, block[3], grid[3], clock;
  size_t constant_memory;
  int major, minor;
  size_t texture_alignment, pitch_alignment;
  int overlap, multiprocessors;
  char others[336];
};

int cudaGetDeviceProperties(struct properties *out, int device) {
  *out = (struct properties){
      .name = "A100 without kernels", .memory = MEMORY_BYTES, .shared_memory = 48 << 10, .warp = 32, .threads = 1024,
      .block = {1024, 1024, 64}, .grid = {0x7fffffff, 65535, 65535}, .major = 8, .multiprocessors = 108};
  return SUCCESS;
}

int cudaGetDeviceCount(int *count) {
  *count = 1;
  return SUCCESS;
}

int cudaRuntimeGetVersion(int *version) {
  *version = 11060;
  return SUCCESS;
}

int cudaMemGetInfo(size_t *available, size_t *total) {
  *available = *total = MEMORY_BYTES;
  return SUCCESS;
}

int cudaMalloc(void **memory, size_t size) {
  *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  return *memory == MAP_FAILED ? OUT_OF_MEMORY : SUCCESS;
}

int cudaHostAlloc(void **memory, size_t size, unsigned flags) { return cudaMalloc(memory, size); }

int cudaMemcpy(void *to, const void *from, size_t size, int direction) {
  memmove(to, from, size);
  return SUCCESS;
}

int cudaMemset(void *to, int byte, size_t size) {
  memset(to, byte, size);
  return SUCCESS;
}

static int create_handle(void **handle) {
  *handle = malloc(1);
  return SUCCESS;
}

int cudaMemcpyAsync(void *to, const void *from, size_t size, int direction) __attribute__((alias("cudaMemcpy")));
int cudaMemsetAsync(void *to, int byte, size_t size) __attribute__((alias("cudaMemset")));
int cudaStreamCreate(void **stream) __attribute__((alias("create_handle")));
int cudaStreamCreateWithFlags(void **stream) __attribute__((alias("create_handle")));
int cudaStreamCreateWithPriority(void **stream) __attribute__((alias("create_handle")));
int cudaEventCreate(void **event) __attribute__((alias("create_handle")));
int cudaEventCreateWithFlags(void **event) __attribute__((alias("create_handle")));

const char *cudaGetErrorString(int error) { return "this CUDA toolkit has no kernels"; }
const char *cudaGetErrorName(int error) __attribute__((alias("cudaGetErrorString")));
