// Devices and contexts, the node's settings, injected faults, errors and the trace.
// Device numbers follow https://gitcode.com/cann/driver (pbl/uda) and the runtime's Runtime::GetVisibleDevices.
#include <fcntl.h>
#include <pthread.h>
#include <unistd.h>

#include <cstdio>
#include <cstring>
#include <fstream>
#include <sstream>

#include "emulator.h"

namespace cann {

static int opened_device = -1;
static int device_file = -1;
static int trace_file = -1;
static bool is_forked = false;
static thread_local bool has_context = false;
static thread_local std::string recent_error;

Lock lock_runtime() {
  // Like all state here, it is never destroyed, because MindSpore calls the runtime from its own destructors.
  static auto *mutex = new std::mutex;
  return is_forked ? Lock() : Lock(*mutex);
}

std::string get_node_folder() {
  const char *home = getenv("ASCEND_HOME_PATH");
  return std::string(home ? home : "") + "/emulator";
}

std::string read_setting(const std::string &name) {
  std::ifstream file(get_node_folder() + "/settings");
  for (std::string line; std::getline(file, line);) {
    if (line.rfind(name + "=", 0) == 0) return line.substr(name.size() + 1);
  }
  return "";
}

int report(const Error &error) {
  recent_error = error.message;
  fprintf(stderr, "CANN emulator: error %d: %s\n", error.status, error.message.c_str());
  return error.status;
}

void record(const std::string &event) {
  if (trace_file < 0 || is_forked) return;
  timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  dprintf(trace_file, "[%ld.%06ld,%s]\n", now.tv_sec, now.tv_nsec / 1000, event.c_str());
}

void record_count(const char *name, size_t count) { record(std::string("\"") + name + "\"," + std::to_string(count)); }

int get_device() {
  if (is_forked) throw Error{NO_CONTEXT, "a forked process cannot use its parent's device"};
  if (opened_device < 0) throw Error{NO_CONTEXT, "no device is set"};
  return opened_device;
}

int get_device_file() {
  get_device();
  return device_file;
}

void check_thread_context() {
  get_device();
  if (!has_context) throw Error{NO_CONTEXT, "this thread has set no device or context"};
}

static bool has_fault(int device, const char *name) {
  return access((get_node_folder() + "/faults/" + std::to_string(device) + "." + name).c_str(), F_OK) == 0;
}

bool has_fault(const char *name) { return has_fault(get_device(), name); }

static std::string locate_device_file(const std::string &name) { return read_setting("device_folder") + "/" + name; }

static int open_device_file(const std::string &name, int mode = O_RDWR) {
  std::string path = locate_device_file(name);
  int file = open(path.c_str(), mode | O_CLOEXEC);
  if (file < 0) throw Error{DRIVER_ERROR, "cannot open " + path + ": " + strerror(errno)};
  return file;
}

// The driver's view of a process, which is fixed at its first call.
struct DeviceTable {
  pid_t owner = getpid();
  bool is_in_container = read_setting("container") == "1";
  std::vector<int> devices;  // the node's index of each of the driver's numbers
};

static DeviceTable build_device_table() {
  DeviceTable table;
  int count = atoi(read_setting("devices").c_str());
  if (count == 0) return table;
  open_device_file("davinci_manager");  // it stays open, unlike the devices' own files
  for (int index = 0; index < count; index++) {
    std::string name = "davinci" + std::to_string(index);
    if (access(locate_device_file(name).c_str(), table.is_in_container ? F_OK : W_OK) != 0) continue;
    if (table.is_in_container) close(open_device_file(name, O_RDONLY));
    table.devices.push_back(index);
  }
  if (table.devices.empty()) throw Error{DRIVER_ERROR, "the process may open no device"};
  return table;
}

static const DeviceTable &get_device_table() {
  static auto *table = new DeviceTable(build_device_table());
  return *table;
}

// Returns the driver's numbers that the variable selects. It ends at its first invalid entry, and must ascend.
static std::vector<int> list_visible_numbers(int count) {
  const char *visible = getenv("ASCEND_RT_VISIBLE_DEVICES");
  std::vector<int> numbers;
  if (!visible) {
    for (int number = 0; number < count; number++) numbers.push_back(number);
    return numbers;
  }
  std::istringstream entries(visible);
  for (std::string entry; std::getline(entries, entry, ',');) {
    bool is_number = !entry.empty() && entry.find_first_not_of("0123456789") == std::string::npos;
    if (!is_number || atoi(entry.c_str()) >= count) break;
    if (!numbers.empty() && atoi(entry.c_str()) <= numbers.back()) return {};
    numbers.push_back(atoi(entry.c_str()));
  }
  return numbers;
}

// Returns the node's index of each device that this process may use.
static std::vector<int> list_visible_devices() {
  const char *visible = getenv("ASCEND_RT_VISIBLE_DEVICES");
  if (visible && !*visible) return {};
  const DeviceTable &table = get_device_table();
  std::vector<int> devices = list_visible_numbers(table.devices.size());
  // On a host, the kernel finds a table by process id. A forked child has none, and gets that of the whole node.
  if (!table.is_in_container && table.owner != getpid()) return devices;
  for (int &device : devices) device = table.devices[device];
  return devices;
}

// A lock puts this process into the process table of npu_smi.py until it exits.
static void register_process(int device) {
  struct flock own = {F_WRLCK, SEEK_SET, getpid(), 1, 0};
  fcntl(open_device_file("processes" + std::to_string(device)), F_SETLK, &own);
}

static void open_device(int logical) {
  std::vector<int> visible = list_visible_devices();
  if (logical < 0 || size_t(logical) >= visible.size()) {
    throw Error{INVALID_DEVICE, "device " + std::to_string(logical) + " is not visible"};
  }
  int device = visible[logical];
  if (has_fault(device, "lost")) throw Error{LOST_HEARTBEAT, "the device does not respond"};
  if (opened_device == device && !is_forked) return;
  if (opened_device >= 0) throw Error{UNSUPPORTED, "the emulator gives a process one device, and none after a fork"};
  for (const char *name : {"devmm_svm", "hisi_hdc"}) close(open_device_file(name));
  device_file = open_device_file("memory" + std::to_string(device));
  register_process(device);
  opened_device = device;
  pthread_atfork(nullptr, nullptr, [] { is_forked = true; });
  std::string trace = get_node_folder() + "/traces/" + std::to_string(getpid()) + ".jsonl";
  trace_file = open(trace.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644);  // fails if tracing is off
  record("\"open\"," + std::to_string(device));
}

API const char *aclGetRecentErrMsg() { return recent_error.c_str(); }

API const char *aclrtGetSocName() {
  static auto *name = new std::string(read_setting("chip"));
  return name->c_str();
}

API int aclrtGetDeviceCount(uint32_t *count) {
  return guard([&](Lock &) {
    *count = list_visible_devices().size();
    const char *visible = getenv("ASCEND_RT_VISIBLE_DEVICES");
    bool is_invalid = *count == 0 && visible && *visible && !get_device_table().devices.empty();
    if (is_invalid) throw Error{NO_DEVICE, std::string("ASCEND_RT_VISIBLE_DEVICES is invalid: ") + visible};
  });
}

API int aclrtSetDevice(int32_t device) {
  return guard([&](Lock &) {
    open_device(device);
    has_context = true;
  });
}

API int aclrtGetDevice(int32_t *logical) {
  return guard([&](Lock &) {
    std::vector<int> visible = list_visible_devices();
    for (size_t index = 0; index < visible.size(); index++) {
      if (visible[index] == get_device()) *logical = index;
    }
  });
}

API int aclrtGetCurrentContext(void **context) {
  return guard([&](Lock &) {
    get_device();
    *context = &opened_device;
  });
}

API int aclrtCreateContext(void **context, int32_t device) {
  int status = aclrtSetDevice(device);
  return status == OK ? aclrtGetCurrentContext(context) : status;
}

API int aclrtSetCurrentContext(void *context) {
  if (context != &opened_device) return report({NO_CONTEXT, "the context does not exist"});
  has_context = true;
  return OK;
}

API int aclrtGetRunMode(int *mode) {
  *mode = 1;  // ACL_HOST
  return OK;
}

API int aclrtGetLastError(int) { return OK; }

// The generated entry point of each function that the emulator lacks.
extern "C" int refuse_call(const char *name) { return report({UNSUPPORTED, std::string(name) + " is not emulated"}); }

// The same for C++ functions, which cannot return a status.
extern "C" void abort_call(const char *name) {
  refuse_call(name);
  abort();
}

// libc_sec
API int memcpy_s(void *to, size_t capacity, const void *from, size_t size) {
  if (size > capacity) return ERANGE;
  memcpy(to, from, size);
  return 0;
}

API int memset_s(void *to, size_t capacity, int value, size_t size) {
  if (size > capacity) return ERANGE;
  memset(to, value, size);
  return 0;
}

}  // namespace cann
