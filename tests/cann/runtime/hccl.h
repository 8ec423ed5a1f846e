// HCCL's communicators, and the transfers between their processes.
// The sources are https://gitcode.com/cann/hcomm (include/hccl, docs/zh/api_ref/comm_mgr_c, and the executors of
// HcclBatchSendRecv, of groups and of HcclAlltoAllV) and https://gitcode.com/cann/hccl (docs/zh), for the Atlas A2
// series. HCOMM was read at v8.5.0, v9.0.0, v9.1.0-beta.1 and, for 9.1.0, its main branch of June 2026.
#pragma once

#include <unistd.h>

#include <optional>
#include <utility>

#include "emulator.h"

namespace cann {

// An open file descriptor.
struct File {
  int number = -1;

  File() = default;
  explicit File(int number) : number(number) {}
  File(File &&other) : number(std::exchange(other.number, -1)) {}
  File &operator=(File &&other) {
    std::swap(number, other.number);
    return *this;
  }
  ~File() {
    if (number >= 0) close(number);
  }
  explicit operator bool() const { return number >= 0; }
};

// Each family of operations has its own links, so an operation matches only one of its family.
enum class Family { SETUP, BATCH, GROUP, SINGLE, COLLECTIVE, ALL_TO_ALL };

// The first message on a link. The sender's memory file comes with it.
struct Greeting {
  Family family;
  uint32_t rank;
  uint32_t rank_count;
  int device;
  size_t node;
  size_t buffer_bytes;
};

// A receiver sends REQUEST, a sender OFFER. The receiver then reads the sender's memory, and answers.
struct Message {
  enum { REQUEST, OFFER, RECEIVED, MISMATCH } kind;
  int64_t offset = 0;
  size_t size = 0;
  size_t signature = 0;
};

// The connection to one peer, with the messages that no operation has used yet.
struct Link {
  File outgoing;
  File incoming;
  File memory;
  Greeting peer = {};
  bool is_lost = false;
  int requests = 0;
  std::optional<Message> offer;
  std::optional<Message> answer;
};

struct Item {
  uint32_t peer;
  char *address;  // null for a barrier, and for a receive whose bytes only the operation's `combine` uses
  size_t size;
  std::shared_ptr<Link> link = nullptr;
  std::string received = "";
  bool is_announced = false;
  bool is_done = false;
  size_t round = 0;
};
using Items = std::vector<Item>;

struct Operation;

struct Communicator {
  std::string name;
  uint32_t rank;
  uint32_t rank_count;
  size_t buffer_bytes;
  int timeout_s;  // 0 for none
  bool is_global = true;
  bool is_one_mesh = true;  // whether each linked peer is among the eight devices that this one has a link to
  size_t collective_count = 0;
  File listener = File();
  std::vector<File> accepted = {};
  std::map<std::pair<Family, uint32_t>, std::shared_ptr<Link>> links = {};
  std::deque<std::shared_ptr<Operation>> operations = {};  // those that still need a peer
};

struct Operation : Transfer {
  std::shared_ptr<Communicator> communicator;
  Family family;
  size_t signature = 0;  // a hash of the arguments that must be equal on all ranks
  Items sends;
  Items receives;
  uint32_t lanes = 1;  // in each direction, the items whose peers are equal modulo this run one after another
  size_t round = 0;  // the items of a round start after all those of the previous one have ended
  size_t round_count = 1;
  std::function<void(Operation &)> combine;
  Position position;
  std::optional<Clock::time_point> start;
  bool is_wanted = false;
  bool is_exchanged = false;

  bool try_finish() override;
  void cancel() override;
};

// hccl.cpp
int read_hccl_variable(const char *name, int fallback, int lowest, int highest);
size_t get_element_size(int type);
size_t count_bytes(uint64_t count, int type);
void check_pointers(std::initializer_list<const void *> pointers);
char *check_buffer(char *address);
void check_rank(const Communicator &communicator, uint32_t rank);
std::shared_ptr<Operation> create_operation(Communicator *handle, Family family, Stream *stream);
void pair_own_items(Operation &operation);

// Like `guard`, but it returns an HcclResult.
template <class Body> int guard_hccl(Body body) {
  int status = guard(body);
  return status == OUT_OF_MEMORY ? HCCL_OUT_OF_MEMORY : status > HCCL_OUT_OF_MEMORY ? HCCL_RUNTIME : status;
}

// hccl_links.cpp
void listen_for_peers(Communicator &communicator);
void connect_peers(Lock &lock, Communicator &communicator, Family family, const std::vector<uint32_t> &peers);
void disconnect(Communicator &communicator);
void send_message(Link &link, Message message);
void read_messages(Link &link);
std::vector<uint32_t> list_peers(const Communicator &communicator);

// hccl_transfers.cpp
using Communicators = std::map<Communicator *, std::shared_ptr<Communicator>>;
extern Communicators &communicators;
void wake_progress_thread();
void attach_links(Lock &lock, Operation &operation);
void submit(Lock &lock, std::shared_ptr<Operation> operation, Stream *stream);

}  // namespace cann
