// State that the parts of the emulated CANN runtime share. One mutex guards all of it.
// Signatures and behavior follow https://gitcode.com/cann/runtime: include/external/acl and docs/zh/api_ref.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#define API extern "C" __attribute__((visibility("default")))

namespace cann {

using Dims = std::vector<int64_t>;
using Lock = std::unique_lock<std::mutex>;

enum Status : int {
  OK = 0,
  INVALID_PARAMETER = 107000,
  INVALID_DEVICE = 107001,
  NO_CONTEXT = 107002,
  INVALID_OPERAND = 161002,
  UNSUPPORTED = 207000,
  OUT_OF_MEMORY = 207001,
  NO_DEVICE = 207004,
  QUEUE_EMPTY = 207013,
  LOST_HEARTBEAT = 507010,
  REPORT_TIMEOUT = 507012,
  KERNEL_EXCEPTION = 507015,
  SYNC_TIMEOUT = 507046,
  DRIVER_ERROR = 507899,
};

// Thrown by the implementation, and turned into a status at the API boundary.
struct Error {
  Status status;
  std::string message;
};

// A tensor, as aclCreateTensor or aclCreateTensorDesc describes it.
struct Tensor {
  int dtype = -1;
  int format = 2;
  Dims shape;
  Dims strides;  // in elements, like the offset; empty for a contiguous tensor
  int64_t offset = 0;
  char *data = nullptr;
  bool is_on_host = false;
  std::string constant;  // the bytes of a host tensor
};
using Tensors = std::vector<std::shared_ptr<Tensor>>;

// A launched kernel. It keeps the addresses of launch time, because the caller may reuse the tensors.
struct Launch {
  size_t plan;
  Tensors tensors;
  std::vector<char *> addresses;
};

// device.cpp
Lock lock_runtime();
std::string read_setting(const std::string &name);
int get_device();
int get_device_file();
bool has_fault(const char *name);
void record(const std::string &event);
int report(const Error &error);

// Runs the body of an API call under the lock, and returns its status.
template <class Body> int guard(Body body) {
  Lock lock = lock_runtime();
  try {
    body(lock);
    return OK;
  } catch (const Error &error) {
    return report(error);
  }
}

// memory.cpp
int get_memory_file();
bool is_device_address(const void *address);
int64_t locate(const char *address, size_t size);

// streams.cpp
struct Stream;
void enqueue_action(Lock &lock, Stream *stream, std::function<void()> action);
void enqueue_kernel(Lock &lock, Stream *stream, Launch launch);
void drain(Lock &lock, Stream *stream, int timeout_ms = -1);

// kernel_server.cpp
size_t plan_kernel(const std::string &call);
void run_kernels(const std::vector<Launch> &launches);

// operators.cpp
size_t get_dtype_size(int dtype);

}  // namespace cann
