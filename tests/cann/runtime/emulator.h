// State that the parts of the emulated CANN runtime share. One mutex guards all of it.
// Signatures and behavior follow https://gitcode.com/cann/runtime: include/external/acl and docs/zh/api_ref.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#define API extern "C" __attribute__((visibility("default")))

namespace cann {

using Clock = std::chrono::steady_clock;
using Dims = std::vector<int64_t>;
using Lock = std::unique_lock<std::mutex>;

constexpr std::chrono::milliseconds FAULT_POLL(20);

enum Status : int {
  OK = 0,
  HCCL_PARAMETER = 1,
  HCCL_POINTER = 2,
  HCCL_INTERNAL = 4,
  HCCL_UNSUPPORTED = 5,
  HCCL_TIMEOUT = 9,
  HCCL_RUNTIME = 15,
  HCCL_NETWORK = 19,
  HCCL_AGAIN = 20,
  HCCL_OUT_OF_MEMORY = 24,
  INVALID_PARAMETER = 107000,
  INVALID_DEVICE = 107001,
  NO_CONTEXT = 107002,
  STREAM_ABORTED = 107023,
  INVALID_OPERAND = 161002,
  UNSUPPORTED = 207000,
  OUT_OF_MEMORY = 207001,
  NO_DEVICE = 207004,
  QUEUE_EMPTY = 207013,
  QUEUE_FULL = 207014,
  END_OF_SEQUENCE = 507005,
  LOST_HEARTBEAT = 507010,
  REPORT_TIMEOUT = 507012,
  KERNEL_EXCEPTION = 507015,
  AICPU_EXCEPTION = 507018,
  SYNC_TIMEOUT = 507046,
  EVENT_TIMEOUT = 507047,
  TRANSFER_TIMEOUT = 507048,
  TRANSFER_EXCEPTION = 507049,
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

// A checked call without addresses.
struct Plan {
  size_t number;
  size_t workspace_bytes;
};

// A launched kernel. It keeps the addresses of launch time, because the caller may reuse the tensors.
struct Launch {
  size_t plan;
  Tensors tensors;
  std::vector<char *> addresses;
};

struct Stream;

// The point in a stream after its first `count` tasks.
struct Position {
  Stream *stream = nullptr;
  uint64_t count = 0;
};

// A task that needs another process.
struct Transfer {
  size_t number = 0;  // identifies it in the trace

  virtual bool try_finish() = 0;  // it does not block
  virtual void cancel() = 0;
};

// device.cpp
Lock lock_runtime();
std::string get_node_folder();
std::string read_setting(const std::string &name);
int get_device();
int get_device_file();
void check_thread_context();
bool has_fault(const char *name);
void record(const std::string &event);
void record_count(const char *name, size_t count);
int report(const Error &error);

// stopwatch.cpp. While one exists, the thread's CPU time counts as the emulator's.
struct Stopwatch {
  double began = 0;

  Stopwatch();
  ~Stopwatch();
};

// Runs the body of an API call under the lock, and returns its status.
template <class Body> int guard(Body body) {
  Stopwatch stopwatch;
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
void change_usage(int64_t change);
bool is_skipped(size_t size);
void fill(char *to, int value, size_t size);
void copy(char *to, const char *from, size_t size);

// streams.cpp
int get_stream_id(Stream *stream);
void wait_for_change(Lock &lock);
void notify_waiters();
bool is_hanging();
void check_device_works(Lock &lock);
Clock::time_point get_deadline(int timeout_ms);
bool is_reached(Position position);
bool try_run(Lock &lock, Position end);
void fail_stream(Stream *stream, const Error &error);
Position enqueue_transfer(Lock &lock, Stream *stream, std::shared_ptr<Transfer> transfer);
Position enqueue_action(Lock &lock, Stream *stream, std::function<void()> action, std::function<bool()> is_ready = {});
void enqueue_kernel(Lock &lock, Stream *stream, Launch launch);
void drain(Lock &lock, Stream *stream, int timeout_ms = -1);

// queues.cpp
void enqueue_get_next(Lock &lock, Stream *stream, const std::string &name, const Tensors &tensors);

// hccl.cpp
size_t count_communicators();

// kernel_server.cpp
Plan plan_kernel(const std::string &call);
void run_kernels(const std::vector<Launch> &launches);

// operators.cpp
size_t get_dtype_size(int dtype);

}  // namespace cann
