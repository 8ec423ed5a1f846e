// Links between the ranks of a communicator: Unix sockets with abstract names, which also join two emulated nodes.
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>

#include <algorithm>
#include <cstring>

#include "hccl.h"

namespace cann {

constexpr int SOCKET_TYPE = SOCK_SEQPACKET | SOCK_NONBLOCK | SOCK_CLOEXEC;
constexpr int CONNECT_POLL_MS = 50;
// HCCL waits this much longer than HCCL_CONNECT_TIMEOUT.
constexpr int CONNECT_GRACE_S = 20;
constexpr int MESH_DEVICES = 8;

// A greeting with room for one file descriptor.
struct Envelope {
  Greeting greeting;
  iovec content = {&greeting, sizeof greeting};
  alignas(cmsghdr) char control[CMSG_SPACE(sizeof(int))] = {};
  msghdr header = {nullptr, 0, &content, 1, control, sizeof control, 0};
};

static sockaddr_un get_address(const Communicator &communicator, uint32_t rank) {
  sockaddr_un address = {AF_UNIX, {}};
  size_t name = std::hash<std::string>()(communicator.name);
  std::string folder = read_setting("socket_folder");  // an abstract name exists in one network namespace only
  size_t offset = folder.empty() ? 1 : 0;
  snprintf(address.sun_path + offset, sizeof address.sun_path - 1, "%s/hccl-%zx-%u", folder.c_str(), name, rank);
  return address;
}

void listen_for_peers(Communicator &communicator) {
  File listener(socket(AF_UNIX, SOCKET_TYPE, 0));
  sockaddr_un address = get_address(communicator, communicator.rank);
  if (bind(listener.number, reinterpret_cast<sockaddr *>(&address), sizeof address) != 0) {
    throw Error{HCCL_PARAMETER, "cannot open rank " + std::to_string(communicator.rank) + ": " + strerror(errno)};
  }
  listen(listener.number, SOMAXCONN);
  communicator.listener = std::move(listener);
}

std::vector<uint32_t> list_peers(const Communicator &communicator) {
  std::vector<uint32_t> peers;
  for (uint32_t rank = 0; rank < communicator.rank_count; rank++) {
    if (rank != communicator.rank) peers.push_back(rank);
  }
  return peers;
}

static Greeting describe_self(const Communicator &communicator, Family family) {
  size_t node = std::hash<std::string>()(get_node_folder());
  return {family, communicator.rank, communicator.rank_count, get_device(), node, communicator.buffer_bytes};
}

static Link &get_link(Communicator &communicator, Family family, uint32_t peer) {
  auto &link = communicator.links[{family, peer}];
  if (!link) link = std::make_shared<Link>();
  return *link;
}

// Returns no file if the peer does not listen.
static File greet(const Communicator &communicator, Family family, uint32_t peer) {
  File file(socket(AF_UNIX, SOCKET_TYPE, 0));
  sockaddr_un address = get_address(communicator, peer);
  if (connect(file.number, reinterpret_cast<sockaddr *>(&address), sizeof address) != 0) return File();
  Envelope envelope = {describe_self(communicator, family)};
  cmsghdr *control = CMSG_FIRSTHDR(&envelope.header);
  control->cmsg_len = CMSG_LEN(sizeof(int));
  control->cmsg_level = SOL_SOCKET;
  control->cmsg_type = SCM_RIGHTS;
  int memory = get_memory_file();
  memcpy(CMSG_DATA(control), &memory, sizeof memory);
  return sendmsg(file.number, &envelope.header, MSG_NOSIGNAL) < 0 ? File() : std::move(file);
}

static void accept_peers(Communicator &communicator) {
  while (File file{accept4(communicator.listener.number, nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC)}) {
    communicator.accepted.push_back(std::move(file));
  }
  for (File &file : std::exchange(communicator.accepted, {})) {
    Envelope envelope;
    ssize_t count = recvmsg(file.number, &envelope.header, MSG_CMSG_CLOEXEC);
    if (count < 0 && errno == EAGAIN) communicator.accepted.push_back(std::move(file));
    if (count <= 0) continue;
    Link &link = get_link(communicator, envelope.greeting.family, envelope.greeting.rank);
    memcpy(&link.memory.number, CMSG_DATA(CMSG_FIRSTHDR(&envelope.header)), sizeof(int));
    link.peer = envelope.greeting;
    link.incoming = std::move(file);
  }
}

static void wait_for_peers(Lock &lock, const Communicator &communicator) {
  std::vector<pollfd> files = {{communicator.listener.number, POLLIN, 0}};
  for (const File &file : communicator.accepted) files.push_back({file.number, POLLIN, 0});
  lock.unlock();
  poll(files.data(), files.size(), CONNECT_POLL_MS);
  lock.lock();
}

static std::chrono::duration<double> get_connect_timeout() {
  int seconds = read_hccl_variable("HCCL_CONNECT_TIMEOUT", 120, 120, 7200) + CONNECT_GRACE_S;
  double shortened = atof(read_setting("connect_timeout_s").c_str());
  return std::chrono::duration<double>(shortened ? shortened : seconds);
}

static void check_peers(Communicator &communicator, Family family, const std::vector<uint32_t> &peers) {
  Greeting self = describe_self(communicator, family);
  std::set<std::pair<size_t, int>> devices = {{self.node, self.device}};
  for (uint32_t rank : peers) {
    Greeting peer = get_link(communicator, family, rank).peer;
    std::string subject = "rank " + std::to_string(rank);
    if (peer.rank_count != self.rank_count) throw Error{HCCL_PARAMETER, subject + " has another rank count"};
    if (!devices.insert({peer.node, peer.device}).second) {
      throw Error{HCCL_PARAMETER, subject + " uses the same device as another rank"};
    }
    bool is_consistent = family == Family::SETUP || peer.buffer_bytes == self.buffer_bytes;
    if (!is_consistent) throw Error{HCCL_PARAMETER, subject + " has another buffer size"};
    communicator.is_one_mesh &= peer.node == self.node && peer.device / MESH_DEVICES == self.device / MESH_DEVICES;
  }
}

// Blocks until each of these peers has asked for a link of this family too.
void connect_peers(Lock &lock, Communicator &communicator, Family family, const std::vector<uint32_t> &peers) {
  auto is_connected = [&](uint32_t peer) {
    Link &link = get_link(communicator, family, peer);
    return link.outgoing && link.incoming;
  };
  if (std::ranges::all_of(peers, is_connected)) return;
  auto deadline = Clock::now() + get_connect_timeout();
  while (true) {
    accept_peers(communicator);
    for (uint32_t peer : peers) {
      Link &link = get_link(communicator, family, peer);
      if (!link.outgoing) link.outgoing = greet(communicator, family, peer);
    }
    if (std::ranges::all_of(peers, is_connected)) return check_peers(communicator, family, peers);
    if (Clock::now() > deadline) throw Error{HCCL_TIMEOUT, "a peer did not connect in time"};
    wait_for_peers(lock, communicator);
    if (!communicator.listener) throw Error{HCCL_INTERNAL, "the communicator was closed while it connected"};
  }
}

// To its peers, the rank then looks like one that has died.
void disconnect(Communicator &communicator) {
  for (auto &[key, link] : communicator.links) {
    shutdown(link->incoming.number, SHUT_RDWR);  // a forked child may hold the socket too
    *link = Link{.is_lost = true};
  }
  communicator.links.clear();
  communicator.accepted.clear();
  communicator.listener = File();
  wake_progress_thread();
}

// A link has at most three unread messages, so the socket has room. HCCL does not notice a dead peer.
void send_message(Link &link, Message message) { send(link.outgoing.number, &message, sizeof message, MSG_NOSIGNAL); }

void read_messages(Link &link) {
  Message message;
  ssize_t count;
  while ((count = recv(link.incoming.number, &message, sizeof message, 0)) > 0) {
    if (message.kind == Message::REQUEST) link.requests++;
    else (message.kind == Message::OFFER ? link.offer : link.answer) = message;
  }
  link.is_lost = count == 0 || errno != EAGAIN;
}

}  // namespace cann
