// The execution of HCCL's operations, as late as possible.
//
// An operation starts when its own host waits for it, or when a peer's operation needs it. For the second case, a
// thread runs the stream up to the operation. Received bytes appear only when the stream continues past it.
#include <poll.h>
#include <signal.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <thread>

#include "hccl.h"

namespace cann {

Communicators &communicators = *new Communicators;
static int wake_file = -1;

void wake_progress_thread() {
  if (wake_file >= 0) eventfd_write(wake_file, 1);
}

static void mark_wanted(Operation &operation) {
  if (!std::exchange(operation.is_wanted, true)) wake_progress_thread();
}

static int64_t locate_item(const Item &item) { return item.address ? locate(item.address, item.size) : 0; }

static bool try_send(Operation &operation, Item &item) {
  Link &link = *item.link;
  if (!std::exchange(item.is_announced, true)) {
    send_message(link, {Message::OFFER, locate_item(item), item.size, operation.signature});
  }
  if (!link.answer) return false;
  if (std::exchange(link.answer, {})->kind == Message::MISMATCH) {
    throw Error{TRANSFER_EXCEPTION, "rank " + std::to_string(item.peer) + " receives another size or operation"};
  }
  locate_item(item);  // the memory must not be freed during the transfer
  link.requests--;
  return true;
}

static void read_payload(Item &item, int64_t offset) {
  if (is_skipped(item.size)) return;
  item.received.resize(item.size);
  for (size_t done = 0; done < item.size;) {
    ssize_t count = pread(item.link->memory.number, &item.received[done], item.size - done, offset + done);
    if (count <= 0) throw Error{DRIVER_ERROR, "cannot read the peer's memory"};
    done += count;
  }
  if (has_fault("hccl_flip")) item.received[std::max<size_t>(item.size, 2) - 2] ^= 8;
}

static bool is_listening(const Link &link) {
  pollfd file = {link.outgoing.number, 0, 0};
  return poll(&file, 1, 0) <= 0;
}

static bool try_receive(Operation &operation, Item &item) {
  Link &link = *item.link;
  if (!std::exchange(item.is_announced, true)) {
    if (item.address) fill(item.address, 0xFF, item.size);  // NaNs, for a kernel that still reads the old bytes
    send_message(link, {Message::REQUEST});
  }
  if (!link.offer) return false;
  Message offer = *std::exchange(link.offer, {});
  if (offer.size != item.size || offer.signature != operation.signature) {
    send_message(link, {Message::MISMATCH});
    throw Error{TRANSFER_EXCEPTION, "rank " + std::to_string(item.peer) + " sends another size or operation"};
  }
  read_payload(item, offer.offset);
  if (!is_listening(link)) return false;  // the sender has died or aborted, so its bytes may have changed
  send_message(link, {Message::RECEIVED});
  return true;
}

static bool run_items(Operation &operation, Items &items, bool (*try_item)(Operation &, Item &)) {
  std::set<uint32_t> blocked_lanes;
  for (Item &item : items) {
    uint32_t lane = item.peer % operation.lanes;
    if (item.is_done || item.round != operation.round || blocked_lanes.count(lane)) continue;
    item.is_done = try_item(operation, item);
    if (item.is_done) operation.start = Clock::now();  // the timeout applies to each wait for a peer
    else blocked_lanes.insert(lane);
  }
  return blocked_lanes.empty();
}

static bool run_rounds(Operation &operation) {
  for (; operation.round < operation.round_count; operation.round++) {
    bool is_sent = run_items(operation, operation.sends, try_send);
    bool is_received = run_items(operation, operation.receives, try_receive);
    if (!is_sent || !is_received) return false;
  }
  return true;
}

static void remove_operation(Operation &operation) {
  std::erase_if(operation.communicator->operations, [&](auto &each) { return each.get() == &operation; });
  wake_progress_thread();
}

// Moves what it can without blocking, and returns whether the operation needs no peer any more.
static bool exchange(Operation &operation) {
  if (operation.is_exchanged) return true;
  Communicator &communicator = *operation.communicator;
  mark_wanted(operation);
  if (Operation &first = *communicator.operations.front(); &first != &operation) {
    mark_wanted(first);
    return false;
  }
  if (!operation.start) operation.start = Clock::now();
  operation.is_exchanged = run_rounds(operation);
  if (operation.is_exchanged) remove_operation(operation);
  std::chrono::seconds timeout(communicator.timeout_s);
  bool is_overdue = timeout.count() && Clock::now() - *operation.start > timeout;
  if (is_overdue && !operation.is_exchanged) throw Error{TRANSFER_TIMEOUT, "an HCCL operation timed out"};
  return operation.is_exchanged;
}

bool Operation::try_finish() {
  if (!exchange(*this)) return false;
  for (Item &item : receives) {
    if (item.address) copy(item.address, item.received.data(), item.size);
  }
  if (combine) combine(*this);
  return true;
}

void Operation::cancel() {
  if (is_exchanged) return;
  disconnect(*communicator);
  remove_operation(*this);
}

// Marks the next operation that each waiting peer needs.
static void mark_demands(Communicator &communicator) {
  std::set<Link *> requested;
  std::set<Link *> offered;
  for (auto &operation : communicator.operations) {
    for (Item &item : operation->sends) {
      operation->is_wanted |= !item.is_done && item.link->requests > 0 && requested.insert(item.link.get()).second;
    }
    for (Item &item : operation->receives) {
      operation->is_wanted |= !item.is_done && item.link->offer && offered.insert(item.link.get()).second;
    }
  }
}

// Returns whether one of the operations is still blocked.
static bool run_wanted_operations(Lock &lock) {
  std::vector<std::shared_ptr<Operation>> wanted;
  for (auto &[handle, communicator] : communicators) {
    mark_demands(*communicator);
    std::ranges::copy_if(communicator->operations, std::back_inserter(wanted), &Operation::is_wanted);
  }
  bool is_blocked = false;
  for (auto &operation : wanted) {
    auto [stream, count] = operation->position;
    try {
      is_blocked |= !(try_run(lock, {stream, count - 1}) && !is_hanging() && exchange(*operation));
    } catch (const Error &error) {
      fail_stream(stream, error);
    }
  }
  if (!wanted.empty()) notify_waiters();
  return is_blocked;
}

static void make_progress() {
  Lock lock = lock_runtime();
  while (true) {
    int timeout_ms = run_wanted_operations(lock) ? FAULT_POLL.count() : -1;
    std::vector<std::shared_ptr<Link>> links;
    std::vector<pollfd> files;
    for (auto &[handle, communicator] : communicators) {
      for (auto &[key, link] : communicator->links) {
        if (!link->incoming || link->is_lost) continue;
        links.push_back(link);
        files.push_back({link->incoming.number, POLLIN, 0});
      }
    }
    files.push_back({wake_file, POLLIN, 0});
    lock.unlock();
    poll(files.data(), files.size(), timeout_ms);
    lock.lock();
    eventfd_t count;
    if (files.back().revents) eventfd_read(wake_file, &count);
    for (size_t index = 0; index < links.size(); index++) {
      if (files[index].revents) read_messages(*links[index]);
    }
  }
}

static void start_progress_thread() {
  wake_file = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
  sigset_t all;
  sigset_t previous;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &previous);  // signals must interrupt the program's own threads
  std::thread(make_progress).detach();
  pthread_sigmask(SIG_SETMASK, &previous, nullptr);
}

static void record_items(const char *kind, const Items &items, const Operation &operation) {
  std::string shared = std::to_string(get_stream_id(operation.position.stream)) + "," +
                       std::to_string(operation.number) + (operation.lanes > 1 ? ",true" : ",false");
  for (const Item &item : items) {
    record(std::string("\"transfer\",\"") + kind + "\"," + std::to_string(item.size) + "," +
           std::to_string(item.link ? item.link->peer.device : get_device()) + "," + shared);
  }
}

// An operation without bytes appears as an empty transfer to the rank itself, because the host may poll for it.
static void record_operation(const Operation &operation) {
  bool is_empty = operation.family == Family::ALL_TO_ALL && operation.sends.empty() && operation.receives.empty();
  Items own = {Item{operation.communicator->rank, nullptr, 0}};
  record_items("send", is_empty ? own : operation.sends, operation);
  record_items("receive", is_empty ? own : operation.receives, operation);
}

// Links are created on first use, so the first operation with a peer blocks the host.
void attach_links(Lock &lock, Operation &operation) {
  Communicator &communicator = *operation.communicator;
  if (!communicator.listener) throw Error{HCCL_INTERNAL, "the communicator has failed, or was closed"};
  std::set<uint32_t> peers;
  for (Items *items : {&operation.sends, &operation.receives}) {
    for (Item &item : *items) peers.insert(item.peer);
  }
  connect_peers(lock, communicator, operation.family, {peers.begin(), peers.end()});
  for (Items *items : {&operation.sends, &operation.receives}) {
    std::erase_if(*items, [](Item &item) { return item.size == 0; });
    for (Item &item : *items) item.link = communicator.links.at({operation.family, item.peer});
  }
}

// HCCL sends to the ranks below its own in turn, and receives from those above.
static void sort_items(Operation &operation) {
  uint32_t rank = operation.communicator->rank;
  uint32_t count = operation.communicator->rank_count;
  auto count_below = [=](const Item &item) { return (rank + count - item.peer) % count; };
  std::ranges::stable_sort(operation.sends, std::less(), count_below);
  std::ranges::stable_sort(operation.receives, std::greater(), count_below);
}

// In each round of a group of CANN 9.0, each lane moves one slice, of each of its items in turn. A slice that its two
// ranks put into different rounds can deadlock them.
static void assign_rounds(Operation &operation, Items &items) {
  size_t slice_bytes = operation.communicator->buffer_bytes / operation.lanes;
  std::vector<size_t> rounds(operation.lanes);
  Items whole = std::exchange(items, {});
  for (size_t offset = 0; !whole.empty(); offset += slice_bytes) {
    for (const Item &item : whole) {
      items.push_back({item.peer, item.address + offset, std::min(item.size - offset, slice_bytes), item.link});
      items.back().round = rounds[item.peer % operation.lanes]++;
    }
    std::erase_if(whole, [&](const Item &item) { return item.size <= offset + slice_bytes; });
  }
  operation.round_count = std::max(operation.round_count, std::ranges::max(rounds));
}

void submit(Lock &lock, std::shared_ptr<Operation> operation, Stream *stream) {
  static size_t submitted = 0;
  attach_links(lock, *operation);
  sort_items(*operation);
  operation->number = ++submitted;
  operation->position = enqueue_transfer(lock, stream, operation);
  operation->communicator->operations.push_back(operation);
  record_operation(*operation);
  if (operation->family == Family::GROUP && operation->lanes > 1) {
    assign_rounds(*operation, operation->sends);
    assign_rounds(*operation, operation->receives);
  }
  if (wake_file < 0) start_progress_thread();
  wake_progress_thread();
}

}  // namespace cann
