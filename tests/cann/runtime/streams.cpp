// Streams, events and callbacks. A task runs only when the host waits for it, or when its stream's queue is full.
#include <pthread.h>

#include <algorithm>
#include <optional>
#include <thread>
#include <utility>

#include "emulator.h"

namespace cann {

using std::chrono::milliseconds;

constexpr size_t QUEUE_DEPTH = 2048;
constexpr size_t MAX_STREAMS = 1984;
constexpr uint32_t EVENT_SYNC = 1;
constexpr milliseconds ABORT_TIME(10);  // Stream::StreamAbort sleeps this long before it begins

struct Callback {
  void (*function)(void *);
  void *argument;
  bool blocks;
  bool is_posted = false;
  bool is_done = false;
};

// One of the first five members is set.
struct Task {
  std::optional<Launch> kernel;
  std::function<void()> action;
  Position dependency;
  std::shared_ptr<Callback> callback;
  std::shared_ptr<Transfer> transfer;
  std::function<bool()> is_ready;  // if set, the action waits for it
  std::optional<Clock::time_point> blocked_at;  // when it began to wait for its dependency
};

struct Stream {
  int id = 0;
  std::deque<Task> tasks;
  uint64_t done = 0;
  uint64_t last_callback = 0;
  uint64_t last_query = 0;
  size_t last_transfer = 0;
  pthread_t callback_thread = 0;
  std::deque<std::shared_ptr<Callback>> posted;
  std::optional<Error> failure;
  bool is_aborting = false;
  std::vector<std::pair<uint64_t, uint64_t>> dropped;  // the ranges of tasks that an abort discarded

  Position get_end() { return {this, done + tasks.size()}; }
};

struct Event {
  Position position;
  std::shared_ptr<Clock::time_point> time;
  bool joins_streams;
  size_t transfer = 0;  // the last one before it on its stream, until the host has seen the event complete
};

static auto &streams = *new std::set<Stream *>;
static auto &default_stream = *new Stream;
static auto &changed = *new std::condition_variable;
static auto &device_failure = *new std::optional<Error>;
static bool is_device_stuck = false;
static bool stops_on_failure = false;
static size_t event_count = 0;
static std::chrono::seconds wait_timeout(0);  // 0 for none

// Faults are files, so nothing announces their end.
void wait_for_change(Lock &lock) { changed.wait_for(lock, FAULT_POLL); }

void notify_waiters() { changed.notify_all(); }

bool is_hanging() { return is_device_stuck || has_fault("hang"); }

static Stream *check_stream(Stream *stream) {
  get_device();
  streams.insert(&default_stream);
  if (stream && !streams.count(stream)) throw Error{INVALID_PARAMETER, "the stream does not exist"};
  return stream ? stream : &default_stream;
}

int get_stream_id(Stream *stream) { return check_stream(stream)->id; }

static bool is_dropped(Position position) {
  auto contains = [&](auto range) { return range.first < position.count && position.count <= range.second; };
  return std::ranges::any_of(position.stream->dropped, contains);
}

bool is_reached(Position position) {
  return !position.stream || (position.stream->done >= position.count && !is_dropped(position));
}

static void finish_tasks(Stream *stream, size_t count) {
  stream->tasks.erase(stream->tasks.begin(), stream->tasks.begin() + count);
  stream->done += count;
}

// Sends the leading kernels of a stream to the server in one request.
static void run_leading_kernels(Position end) {
  std::vector<Launch> launches;
  for (Task &task : end.stream->tasks) {
    if (!task.kernel || end.stream->done + launches.size() == end.count) break;
    launches.push_back(std::move(*task.kernel));
  }
  finish_tasks(end.stream, launches.size());
  run_kernels(launches);
}

static bool run_posted_callback(Lock &lock, Stream *stream) {
  if (stream->posted.empty() || !pthread_equal(stream->callback_thread, pthread_self())) return false;
  auto callback = stream->posted.front();
  stream->posted.pop_front();
  lock.unlock();
  callback->function(callback->argument);
  lock.lock();
  callback->is_done = true;
  notify_waiters();
  return true;
}

static bool advance_callback(Lock &lock, Stream *stream, std::shared_ptr<Callback> callback) {
  if (!callback->is_posted) {
    callback->is_posted = true;
    stream->posted.push_back(callback);
    notify_waiters();
  }
  if (!callback->is_done && callback->blocks) return run_posted_callback(lock, stream);
  finish_tasks(stream, 1);
  return true;
}

static bool advance_dependency(Lock &lock, Task &task) {
  Clock::time_point blocked_at = task.blocked_at.value_or(Clock::now());
  task.blocked_at = blocked_at;
  if (try_run(lock, task.dependency)) return true;
  bool is_overdue = wait_timeout.count() && Clock::now() - blocked_at > wait_timeout;
  if (is_overdue) throw Error{EVENT_TIMEOUT, "a stream's wait for an event timed out"};
  return false;
}

// Works on the first task, and returns false if that is blocked. It may release the lock.
static bool advance(Lock &lock, Position end) {
  Task &task = end.stream->tasks.front();
  if (task.kernel) {
    run_leading_kernels(end);
    return true;
  }
  if (task.callback) return advance_callback(lock, end.stream, task.callback);
  if (!is_reached(task.dependency)) return advance_dependency(lock, task);
  if (task.transfer && !task.transfer->try_finish()) return false;
  if (task.is_ready && !task.is_ready()) return false;
  if (task.action) task.action();
  finish_tasks(end.stream, 1);
  return true;
}

static void cancel_transfers(Stream *stream) {
  for (Task &task : stream->tasks) {
    if (task.transfer) std::exchange(task.transfer, nullptr)->cancel();
  }
}

static void fail_device(const Error &error) {
  device_failure = error;
  for (Stream *stream : streams) fail_stream(stream, error);
}

void fail_stream(Stream *stream, const Error &error) {
  if (stream->failure) return;
  stream->failure = error;
  cancel_transfers(stream);
  notify_waiters();
  // The mode applies to the whole context, so a caller cannot rely on its other streams after a failed transfer.
  if (stops_on_failure && error.status == TRANSFER_TIMEOUT && !device_failure) fail_device(error);
}

void check_device_works(Lock &lock) {
  while (is_device_stuck) wait_for_change(lock);
  if (device_failure) throw *device_failure;
}

// Runs the stream until it reaches the position or is blocked, and returns whether it has reached it.
bool try_run(Lock &lock, Position end) {
  Stream *stream = end.stream;
  if (has_fault("lost")) fail_stream(stream, {LOST_HEARTBEAT, "the device does not respond"});
  try {
    while (!stream->failure && stream->done < end.count && !is_hanging() && advance(lock, end)) continue;
  } catch (const Error &error) {
    fail_stream(stream, error);
  }
  if (stream->failure) throw *stream->failure;
  return is_reached(end);
}

static void run_until(Lock &lock, Position end, Clock::time_point deadline = Clock::time_point::max(),
                      Status timeout = SYNC_TIMEOUT) {
  while (!try_run(lock, end)) {
    if (is_dropped(end)) throw Error{STREAM_ABORTED, "the stream was aborted"};
    if (Clock::now() > deadline) throw Error{timeout, "the stream did not finish in time"};
    wait_for_change(lock);
  }
}

Clock::time_point get_deadline(int timeout_ms) {
  return timeout_ms < 0 ? Clock::time_point::max() : Clock::now() + milliseconds(timeout_ms);
}

void drain(Lock &lock, Stream *stream, int timeout_ms) {
  run_until(lock, check_stream(stream)->get_end(), get_deadline(timeout_ms));
}

static Position enqueue(Lock &lock, Stream *stream, Task task) {
  stream = check_stream(stream);
  if (stream->tasks.size() >= QUEUE_DEPTH) run_until(lock, {stream, stream->done + QUEUE_DEPTH / 8});
  if (stream->failure) throw *stream->failure;
  if (stream->is_aborting) throw Error{STREAM_ABORTED, "the stream is being aborted"};
  stream->tasks.push_back(std::move(task));
  return stream->get_end();
}

Position enqueue_action(Lock &lock, Stream *stream, std::function<void()> action, std::function<bool()> is_ready) {
  return enqueue(lock, stream, {.action = std::move(action), .is_ready = std::move(is_ready)});
}

void enqueue_kernel(Lock &lock, Stream *stream, Launch launch) { enqueue(lock, stream, {.kernel = std::move(launch)}); }

Position enqueue_transfer(Lock &lock, Stream *stream, std::shared_ptr<Transfer> transfer) {
  Position position = enqueue(lock, stream, {.transfer = transfer});
  position.stream->last_transfer = transfer->number;
  return position;
}

// Polling must succeed eventually, so the second query of a position runs the stream towards it.
static bool query(Lock &lock, Position position) {
  if (is_reached(position)) return true;
  Stream *stream = position.stream;
  bool is_repeated = stream->last_query >= position.count;
  stream->last_query = std::max(stream->last_query, position.count);
  return is_repeated && try_run(lock, position);
}

// Discards a stream's tasks. Whether a device recovers from a blocked transfer is unknown, so faults select that.
static void drop_tasks(Lock &lock, Stream *stream) {
  bool has_transfer = std::ranges::any_of(stream->tasks, [](Task &task) { return task.transfer != nullptr; });
  if (has_transfer && has_fault("abort_hangs")) is_device_stuck = true;
  if (has_transfer && has_fault("abort_fails")) fail_device({DRIVER_ERROR, "the device cannot abort a transfer"});
  bool only_waits = !has_transfer && !stream->tasks.empty();
  if (only_waits && has_fault("compute_abort_fails")) fail_device({DRIVER_ERROR, "the device cannot abort a wait"});
  check_device_works(lock);
  cancel_transfers(stream);
  stream->dropped.push_back({stream->done, stream->get_end().count});
  finish_tasks(stream, stream->tasks.size());
  stream->done++;  // the end of the empty stream is not a dropped position
  notify_waiters();
}

API int aclrtCreateStream(Stream **stream) {
  static int created = 0;
  return guard([&](Lock &) {
    check_stream(nullptr);
    *stream = new Stream{.id = ++created, .failure = device_failure};
    streams.insert(*stream);
    record_count("streams", streams.size() - 1);
  });
}

API int aclrtCreateStreamWithConfig(Stream **stream, uint32_t, uint32_t) { return aclrtCreateStream(stream); }

// Each communicator has a stream for its receives.
API int aclrtGetStreamAvailableNum(uint32_t *count) {
  return guard([&](Lock &) {
    check_stream(nullptr);
    *count = MAX_STREAMS - streams.size() - count_communicators();
  });
}

API int aclrtSetStreamFailureMode(Stream *, uint64_t mode) {
  return guard([&](Lock &) { stops_on_failure |= mode != 0; });
}

API int aclrtStreamGetId(Stream *stream, int32_t *id) {
  return guard([&](Lock &) { *id = get_stream_id(stream); });
}

API int aclrtStreamAbort(Stream *stream) {
  return guard([&](Lock &lock) {
    stream = check_stream(stream);
    drop_tasks(lock, stream);
    stream->is_aborting = true;
    lock.unlock();
    std::this_thread::sleep_for(ABORT_TIME);
    lock.lock();
    stream->is_aborting = false;
  });
}

// The object remains, because events may refer to it.
API int aclrtDestroyStreamForce(Stream *stream) {
  return guard([&](Lock &lock) {
    if (check_stream(stream) == &default_stream) throw Error{INVALID_PARAMETER, "the stream is null"};
    drop_tasks(lock, stream);
    streams.erase(stream);
    record_count("streams", streams.size() - 1);
  });
}

API int aclrtDestroyStream(Stream *stream) {
  guard([&](Lock &lock) { drain(lock, stream); });
  return aclrtDestroyStreamForce(stream);
}

API int aclrtSynchronizeStreamWithTimeout(Stream *stream, int32_t timeout_ms) {
  return guard([&](Lock &lock) {
    record("\"wait\",\"stream\"");
    drain(lock, stream, timeout_ms);
  });
}

API int aclrtSynchronizeStream(Stream *stream) { return aclrtSynchronizeStreamWithTimeout(stream, -1); }

API int aclrtSynchronizeDeviceWithTimeout(int32_t timeout_ms) {
  return guard([&](Lock &lock) {
    record("\"wait\",\"device\"");
    for (Stream *stream : std::set(streams)) run_until(lock, stream->get_end(), get_deadline(timeout_ms));
  });
}

API int aclrtStreamQuery(Stream *stream, int *status) {
  return guard([&](Lock &lock) { *status = query(lock, check_stream(stream)->get_end()) ? 0 : 1; });
}

API int aclrtSynchronizeDevice() { return aclrtSynchronizeDeviceWithTimeout(-1); }

static int create_event(Event **event, bool joins_streams) {
  return guard([&](Lock &) {
    *event = new Event{.joins_streams = joins_streams};
    record_count("events", ++event_count);
  });
}

API int aclrtCreateEvent(Event **event) { return create_event(event, true); }

API int aclrtCreateEventWithFlag(Event **event, uint32_t) { return create_event(event, true); }

API int aclrtCreateEventExWithFlag(Event **event, uint32_t flags) { return create_event(event, flags & EVENT_SYNC); }

API int aclrtDestroyEvent(Event *event) {
  return guard([&](Lock &) {
    delete event;
    record_count("events", --event_count);
  });
}

API int aclrtRecordEvent(Event *event, Stream *stream) {
  return guard([&](Lock &lock) {
    auto time = std::make_shared<Clock::time_point>();
    event->position = enqueue(lock, stream, {.action = [time] { *time = Clock::now(); }});
    event->time = time;
    event->transfer = event->position.stream->last_transfer;
  });
}

API int aclrtResetEvent(Event *event, Stream *) {
  return guard([&](Lock &) { event->position = {}; });
}

API int aclrtStreamWaitEvent(Stream *stream, Event *event) {
  return guard([&](Lock &lock) {
    if (!event->joins_streams) throw Error{INVALID_PARAMETER, "the event was created without ACL_EVENT_SYNC"};
    enqueue(lock, stream, {.dependency = event->position});
    if (event->transfer) record_count("stream_wait", event->transfer);
  });
}

API int aclrtSetOpWaitTimeout(uint32_t seconds) {
  return guard([&](Lock &) { wait_timeout = std::chrono::seconds(seconds); });
}

static void record_completion(Event *event) {
  if (event->transfer) record_count("poll", std::exchange(event->transfer, 0));
}

API int aclrtSynchronizeEventWithTimeout(Event *event, int32_t timeout_ms) {
  return guard([&](Lock &lock) {
    record("\"wait\",\"event\"");
    if (event->position.stream) run_until(lock, event->position, get_deadline(timeout_ms), EVENT_TIMEOUT);
    record_completion(event);
  });
}

API int aclrtSynchronizeEvent(Event *event) { return aclrtSynchronizeEventWithTimeout(event, -1); }

API int aclrtQueryEventStatus(Event *event, int *status) {
  return guard([&](Lock &lock) {
    *status = query(lock, event->position) ? 1 : 0;
    if (*status) record_completion(event);
  });
}

API int aclrtEventElapsedTime(float *elapsed_ms, Event *start, Event *end) {
  return guard([&](Lock &) {
    for (Position position : {start->position, end->position}) {
      bool is_complete = position.stream && is_reached(position);
      if (!is_complete) throw Error{INVALID_PARAMETER, "the event is not complete"};
    }
    *elapsed_ms = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
  });
}

API int aclrtSubscribeReport(pthread_t thread, Stream *stream) {
  return guard([&](Lock &) { check_stream(stream)->callback_thread = thread; });
}

API int aclrtLaunchCallback(void (*function)(void *), void *argument, int blocks, Stream *stream) {
  return guard([&](Lock &lock) {
    stream = check_stream(stream);
    if (!stream->callback_thread) throw Error{INVALID_PARAMETER, "no thread handles the stream's callbacks"};
    auto callback = std::make_shared<Callback>(Callback{function, argument, blocks != 0});
    stream->last_callback = enqueue(lock, stream, {.callback = callback}).count;
  });
}

// The host may wait for a callback without calling the runtime, so a timeout runs the stream up to it.
API int aclrtProcessReport(int32_t timeout_ms) {
  bool has_run = false;
  int status = guard([&](Lock &lock) {
    Clock::time_point deadline = get_deadline(timeout_ms < 0 ? 100 : timeout_ms);
    do {
      for (Stream *stream : std::set(streams)) has_run |= run_posted_callback(lock, stream);
    } while (!has_run && changed.wait_until(lock, deadline) == std::cv_status::no_timeout);
    for (Stream *stream : std::set(streams)) {
      bool is_overdue = !has_run && !stream->failure && stream->done < stream->last_callback;
      if (is_overdue) try_run(lock, {stream, stream->last_callback});
    }
  });
  return status != OK || has_run ? status : REPORT_TIMEOUT;
}

}  // namespace cann
