// The connection to the process that checks and computes kernels. server.py describes the protocol.
#include <fcntl.h>
#include <pthread.h>
#include <spawn.h>
#include <sys/socket.h>
#include <unistd.h>

#include <sstream>
#include <unordered_map>

#include "emulator.h"

namespace cann {

constexpr int SERVER_SOCKET = 0;
constexpr int SERVER_MEMORY = 3;
static int server_socket = -1;

// A separate process computes, because MindSpore launches kernels from threads that must not take Python's lock.
static void start_server() {
  int memory = get_memory_file();
  int sockets[2];
  if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, sockets) != 0) throw Error{DRIVER_ERROR, "no socket"};
  posix_spawn_file_actions_t actions;
  posix_spawn_file_actions_init(&actions);
  posix_spawn_file_actions_adddup2(&actions, sockets[1], SERVER_SOCKET);
  posix_spawn_file_actions_adddup2(&actions, memory, SERVER_MEMORY);
  std::string python = read_setting("python");
  std::string device = std::to_string(get_device());
  std::string path = "PYTHONPATH=" + read_setting("source");
  const char *home = getenv("ASCEND_HOME_PATH");
  const char *arguments[] = {python.c_str(), "-P", "-m", "tests.cann.server", home, device.c_str(), nullptr};
  const char *environment[] = {path.c_str(), "OPENBLAS_NUM_THREADS=1", nullptr};
  pid_t pid;
  int failed = posix_spawn(&pid, arguments[0], &actions, nullptr, const_cast<char **>(arguments),
                           const_cast<char **>(environment));
  posix_spawn_file_actions_destroy(&actions);
  close(sockets[1]);
  if (failed) throw Error{DRIVER_ERROR, "cannot start " + python};
  server_socket = sockets[0];
  pthread_atfork(nullptr, nullptr, [] { close(server_socket); });  // the server ends with this process alone
}

// Sends one line, and returns the reply without its status.
static std::string ask_server(std::string request, Status failure) {
  if (server_socket < 0) start_server();
  request += '\n';
  for (size_t sent = 0; sent < request.size();) {
    ssize_t count = send(server_socket, request.data() + sent, request.size() - sent, MSG_NOSIGNAL);
    if (count < 0 && errno != EINTR) throw Error{LOST_HEARTBEAT, "the kernel server has ended"};
    sent += std::max<ssize_t>(count, 0);
  }
  std::string reply;
  while (reply.empty() || reply.back() != '\n') {
    char buffer[4096];
    ssize_t count = read(server_socket, buffer, sizeof buffer);
    if (count == 0 || (count < 0 && errno != EINTR)) throw Error{LOST_HEARTBEAT, "the kernel server has ended"};
    reply.append(buffer, std::max<ssize_t>(count, 0));
  }
  if (reply[0] != '+') throw Error{failure, reply.substr(1, reply.size() - 2)};
  return reply.substr(1);
}

// Checks a call without addresses against the kernel's declaration.
Plan plan_kernel(const std::string &call) {
  static auto &plans = *new std::unordered_map<std::string, Plan>;
  get_device();
  if (auto known = plans.find(call); known != plans.end()) return known->second;
  size_t number = plans.size();
  std::string event = "\"plan\"," + std::to_string(number) + "," + call;
  size_t workspace_bytes = std::stoull(ask_server("[" + event + "]", INVALID_OPERAND));
  record(event);
  return plans[call] = {number, workspace_bytes};
}

// Returns the offset of a tensor's storage in the memory file, after checking that all its elements are allocated.
static int64_t locate_tensor(const Tensor &tensor, const char *address) {
  int64_t count = 1;
  int64_t last = 0;
  for (size_t axis = 0; axis < tensor.shape.size(); axis++) {
    count *= tensor.shape[axis];
    last = tensor.strides.empty() ? count - 1 : last + (tensor.shape[axis] - 1) * tensor.strides[axis];
  }
  if (count == 0 || tensor.is_on_host) return 0;
  int64_t size = get_dtype_size(tensor.dtype);
  return locate(address + tensor.offset * size, (last + 1) * size) - tensor.offset * size;
}

// Applies the shapes that depend on the data, as for the indices of nonzero elements.
static void resize_outputs(const std::vector<Launch> &launches, const std::string &reply) {
  std::istringstream numbers(reply);
  for (size_t launch, tensor, rank; numbers >> launch >> tensor >> rank;) {
    Dims &shape = launches[launch].tensors[tensor]->shape;
    shape.resize(rank);
    for (int64_t &length : shape) numbers >> length;
  }
}

void run_kernels(const std::vector<Launch> &launches) {
  std::string request = "[\"run\"";
  for (const Launch &launch : launches) {
    request += ",[" + std::to_string(launch.plan);
    for (size_t index = 0; index < launch.tensors.size(); index++) {
      request += "," + std::to_string(locate_tensor(*launch.tensors[index], launch.addresses[index]));
    }
    request += "]";
  }
  resize_outputs(launches, ask_server(request + "]", KERNEL_EXCEPTION));
}

}  // namespace cann
