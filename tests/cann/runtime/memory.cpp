// Device memory, page-locked host memory, and copies.
//
// Device addresses point into an inaccessible window, so the host cannot read them by mistake. The bytes are at the
// same offset of a memory file, which the kernel server shares.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>

#include "emulator.h"

namespace cann {

constexpr size_t WINDOW_BYTES = size_t(1) << 39;
constexpr size_t PAGE_BYTES = 4096;
constexpr size_t GRANULARITY = 2 << 20;
// Without virtual memory management, MindSpore allocates the whole device, which the host could not fill.
constexpr size_t MAX_GARBAGE_BYTES = 256 << 20;
// A process publishes its use of a device as a lock on that many bytes of the device file, from pid << 40.
constexpr int USAGE_SHIFT = 40;
enum CopyKind { HOST_TO_HOST, HOST_TO_DEVICE, DEVICE_TO_HOST, DEVICE_TO_DEVICE };

using Ranges = std::map<const char *, size_t>;

struct Memory {
  int file = memfd_create("emulated-npu", MFD_CLOEXEC);
  char *window = nullptr;
  char *bytes = nullptr;
  size_t capacity = std::stoull(read_setting("memory_bytes"));
  size_t skip_above = std::stoull(read_setting("skip_above_bytes"));  // 0 unless the mode is shapes-only
  size_t used = 0;
  Ranges reserved;
  Ranges mapped;
  Ranges pinned;
};

static Memory *created_memory = nullptr;

static Memory &get_memory() {
  get_device();
  if (created_memory) return *created_memory;
  auto *memory = new Memory;
  int flags = MAP_NORESERVE | MAP_PRIVATE | MAP_ANONYMOUS;
  memory->window = static_cast<char *>(mmap(nullptr, WINDOW_BYTES, PROT_NONE, flags, -1, 0));
  flags = MAP_NORESERVE | MAP_SHARED;
  memory->bytes = static_cast<char *>(mmap(nullptr, WINDOW_BYTES, PROT_READ | PROT_WRITE, flags, memory->file, 0));
  if (ftruncate(memory->file, WINDOW_BYTES) != 0 || memory->window == MAP_FAILED || memory->bytes == MAP_FAILED) {
    throw Error{DRIVER_ERROR, std::string("cannot create the device memory: ") + strerror(errno)};
  }
  created_memory = memory;
  return *memory;
}

int get_memory_file() { return get_memory().file; }

bool is_device_address(const void *address) {
  const char *window = get_memory().window;
  return address >= window && address < window + WINDOW_BYTES;
}

// Returns whether adjacent ranges cover these bytes.
static bool covers(const Ranges &ranges, const char *address, size_t size) {
  auto range = ranges.upper_bound(address);
  if (range == ranges.begin()) return false;
  const char *end = (--range)->first;
  for (; range != ranges.end() && range->first == end && end < address + size; ++range) end += range->second;
  return end >= address + size;
}

// Returns the offset of device bytes in the memory file.
int64_t locate(const char *address, size_t size) {
  Memory &memory = get_memory();
  if (!covers(memory.mapped, address, size)) {
    throw Error{KERNEL_EXCEPTION, "an access of " + std::to_string(size) + " bytes is outside allocated device memory"};
  }
  return address - memory.window;
}

static size_t sum_locks(off_t start, off_t end) {
  struct flock other = {F_WRLCK, SEEK_SET, start, end - start, 0};
  if (start >= end || fcntl(get_device_file(), F_GETLK, &other) != 0 || other.l_type == F_UNLCK) return 0;
  return other.l_len + sum_locks(start, other.l_start) + sum_locks(other.l_start + other.l_len, end);
}

static size_t count_free_bytes() {
  Memory &memory = get_memory();
  size_t used = memory.used + sum_locks(0, INT64_MAX);
  return used > memory.capacity ? 0 : memory.capacity - used;
}

void change_usage(int64_t change) {
  Memory &memory = get_memory();
  // The fault leaves the reported free memory alone, as when another process takes it after MindSpore has asked.
  if (change > 0 && (size_t(change) > count_free_bytes() || has_fault("out_of_memory"))) {
    throw Error{OUT_OF_MEMORY, "the device has no " + std::to_string(change) + " free bytes"};
  }
  off_t end = (off_t(getpid()) << USAGE_SHIFT) + memory.used;
  struct flock range = {short(change > 0 ? F_WRLCK : F_UNLCK), SEEK_SET, end, change, 0};
  fcntl(get_device_file(), F_SETLK, &range);
  memory.used += change;
  record_count("memory", memory.used);
}

static size_t round_up(size_t size, size_t unit) { return (size + unit - 1) / unit * unit; }

static char *reserve(size_t size) {
  Memory &memory = get_memory();
  if (size == 0) throw Error{INVALID_PARAMETER, "the size is 0"};
  const char *address = memory.window;
  for (auto [start, length] : memory.reserved) {
    if (address + size + GRANULARITY <= start) break;
    address = start + round_up(length, GRANULARITY) + GRANULARITY;  // the gap exposes overruns
  }
  if (address + size > memory.window + WINDOW_BYTES) throw Error{OUT_OF_MEMORY, "no device addresses are left"};
  memory.reserved[address] = size;
  return const_cast<char *>(address);
}

static size_t remove_range(Ranges &ranges, const void *address) {
  auto range = ranges.extract(static_cast<const char *>(address));
  if (!range) throw Error{INVALID_PARAMETER, "the address is not the start of an allocation"};
  return range.mapped();
}

// Sets bytes to zero, and returns their pages to the host.
static void discard(int64_t offset, size_t size) {
  fallocate(get_memory().file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, size);
}

// New memory holds garbage that differs between processes, and is NaN in every floating-point type.
static void map(const char *address, size_t size) {
  Memory &memory = get_memory();
  memory.mapped[address] = size;
  if (memory.skip_above) return;
  static const auto *garbage = new std::vector<uint16_t>(GRANULARITY / 2, 0xFFF0 | (getpid() % 15));
  for (size_t done = 0; done < std::min(size, MAX_GARBAGE_BYTES); done += GRANULARITY) {
    if (pwrite(memory.file, garbage->data(), std::min(GRANULARITY, size - done), address - memory.window + done) < 0) {
      throw Error{DRIVER_ERROR, "the host has no memory for the device"};
    }
  }
}

static size_t unmap(const void *address) {
  Memory &memory = get_memory();
  size_t size = remove_range(memory.mapped, address);
  discard(static_cast<const char *>(address) - memory.window, size);
  return size;
}

API int aclrtGetMemInfo(int, size_t *free_bytes, size_t *total_bytes) {
  return guard([&](Lock &) {
    *free_bytes = count_free_bytes();
    *total_bytes = get_memory().capacity;
  });
}

API int aclrtMalloc(void **address, size_t size, int) {
  return guard([&](Lock &) {
    size_t rounded = round_up(size, 32) + 32;
    if (size == 0) throw Error{INVALID_PARAMETER, "the size is 0"};
    change_usage(rounded);
    *address = reserve(rounded);
    map(static_cast<char *>(*address), rounded);
  });
}

API int aclrtMallocAlign32(void **address, size_t size, int policy) { return aclrtMalloc(address, size, policy); }

// Like aclrtUnmapMem, it does not wait for work that uses the memory.
API int aclrtFree(void *address) {
  return guard([&](Lock &) {
    change_usage(-unmap(address));
    remove_range(get_memory().reserved, address);
  });
}

API int aclrtReserveMemAddress(void **address, size_t size, size_t, void *, uint64_t) {
  return guard([&](Lock &) { *address = reserve(size); });
}

API int aclrtReleaseMemAddress(void *address) {
  return guard([&](Lock &) { remove_range(get_memory().reserved, address); });
}

API int aclrtMallocPhysical(size_t **handle, size_t size, const void *, uint64_t) {
  return guard([&](Lock &) {
    change_usage(round_up(size, GRANULARITY));
    *handle = new size_t(round_up(size, GRANULARITY));
  });
}

API int aclrtFreePhysical(size_t *handle) {
  return guard([&](Lock &) {
    change_usage(-*handle);
    delete handle;
  });
}

API int aclrtMapMem(char *address, size_t size, size_t, size_t *handle, uint64_t) {
  return guard([&](Lock &) {
    Memory &memory = get_memory();
    if (size != *handle || !covers(memory.reserved, address, size) || covers(memory.mapped, address, 1)) {
      throw Error{INVALID_PARAMETER, "the range is not reserved, is already mapped, or has another size"};
    }
    map(address, size);
  });
}

API int aclrtUnmapMem(void *address) {
  return guard([&](Lock &) { unmap(address); });
}

API int aclrtMallocHost(void **address, size_t size) {
  return guard([&](Lock &) {
    *address = aligned_alloc(PAGE_BYTES, round_up(size, PAGE_BYTES));
    if (!*address) throw Error{OUT_OF_MEMORY, "the host has no memory to lock"};
    get_memory().pinned[static_cast<char *>(*address)] = size;
  });
}

API int aclrtFreeHost(void *address) {
  return guard([&](Lock &) {
    remove_range(get_memory().pinned, address);
    free(address);
  });
}

static char *resolve(const char *address, size_t size) {
  return is_device_address(address) ? get_memory().bytes + locate(address, size) : const_cast<char *>(address);
}

bool is_skipped(size_t size) { return get_memory().skip_above && size > get_memory().skip_above; }

void fill(char *to, int value, size_t size) {
  if (is_device_address(to) && is_skipped(size)) return discard(locate(to, size), size);
  memset(resolve(to, size), value, size);
}

void copy(char *to, const char *from, size_t size) {
  const char *source = resolve(from, size);
  if (is_skipped(size)) return fill(to, 0, size);
  memmove(resolve(to, size), source, size);
}

static CopyKind check_copy(char *to, size_t capacity, const char *from, size_t size) {
  if (!to || !from || size > capacity) throw Error{INVALID_PARAMETER, "a null address, or a copy that does not fit"};
  if (has_fault("lost")) throw Error{LOST_HEARTBEAT, "the device does not respond"};
  return CopyKind(is_device_address(to) + 2 * is_device_address(from));
}

static void record_copy(CopyKind kind, size_t size, bool blocks) {
  static const char *names[] = {"host", "upload", "download", "device"};
  record(std::string("\"copy\",\"") + names[kind] + "\"," + std::to_string(size) + (blocks ? ",true" : ",false"));
}

// Copies at once, without waiting for any stream.
API int aclrtMemcpy(char *to, size_t capacity, const char *from, size_t size, int) {
  if (size == 0) return OK;
  return guard([&](Lock &lock) {
    check_device_works(lock);
    record_copy(check_copy(to, capacity, from, size), size, true);
    copy(to, from, size);
  });
}

// Only page-locked host memory is copied asynchronously. Otherwise the call returns after the copy.
API int aclrtMemcpyAsync(char *to, size_t capacity, const char *from, size_t size, int declared, Stream *stream) {
  if (size == 0) return OK;
  return guard([&](Lock &lock) {
    CopyKind kind = check_copy(to, capacity, from, size);
    if (kind == HOST_TO_HOST) throw Error{UNSUPPORTED, "host memory cannot be copied asynchronously"};
    if (declared <= DEVICE_TO_DEVICE && declared != kind) {
      throw Error{INVALID_PARAMETER, "the addresses contradict the kind of the copy"};
    }
    bool blocks = kind != DEVICE_TO_DEVICE && !covers(get_memory().pinned, kind == HOST_TO_DEVICE ? from : to, size);
    record_copy(kind, size, blocks);
    enqueue_action(lock, stream, [=] { copy(to, from, size); });
    if (blocks) drain(lock, stream);
  });
}

API int aclrtMemset(char *to, size_t capacity, int32_t value, size_t size) {
  return guard([&](Lock &lock) {
    check_device_works(lock);
    check_copy(to, capacity, to, size);
    record("\"fill\"," + std::to_string(size) + ",true");
    fill(to, value, size);
  });
}

API int aclrtMemsetAsync(char *to, size_t capacity, int32_t value, size_t size, Stream *stream) {
  return guard([&](Lock &lock) {
    check_copy(to, capacity, to, size);
    record("\"fill\"," + std::to_string(size) + ",false");
    enqueue_action(lock, stream, [=] { fill(to, value, size); });
  });
}

}  // namespace cann
