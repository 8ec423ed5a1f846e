// Streams, events and callbacks. A task runs only when the host waits for it, or when its stream's queue is full.
#include <pthread.h>

#include <chrono>
#include <optional>
#include <set>
#include <thread>

#include "emulator.h"

namespace cann {

using Clock = std::chrono::steady_clock;
using std::chrono::milliseconds;

constexpr size_t QUEUE_DEPTH = 2048;
constexpr milliseconds FAULT_POLL(20);

// The point in a stream after its first `count` tasks.
struct Position {
  Stream *stream = nullptr;
  uint64_t count = 0;
};

struct Callback {
  void (*function)(void *);
  void *argument;
  bool blocks;
  bool is_posted = false;
  bool is_done = false;
};

// One of the members is set.
struct Task {
  std::optional<Launch> kernel;
  std::function<void()> action;
  Position dependency;
  std::shared_ptr<Callback> callback;
};

struct Stream {
  std::deque<Task> tasks;
  uint64_t done = 0;
  uint64_t last_callback = 0;
  uint64_t last_query = 0;
  pthread_t callback_thread = 0;
  std::deque<std::shared_ptr<Callback>> posted;
  std::optional<Error> failure;

  Position get_end() { return {this, done + tasks.size()}; }
};

struct Event {
  Position position;
  std::shared_ptr<Clock::time_point> time;
};

static auto &streams = *new std::set<Stream *>;
static auto &default_stream = *new Stream;
static auto &callbacks_changed = *new std::condition_variable;

static Stream *check_stream(Stream *stream) {
  get_device();
  streams.insert(&default_stream);
  if (stream && !streams.count(stream)) throw Error{INVALID_PARAMETER, "the stream does not exist"};
  return stream ? stream : &default_stream;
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
  callbacks_changed.notify_all();
  return true;
}

static void advance_callback(Lock &lock, Stream *stream, std::shared_ptr<Callback> callback) {
  if (!callback->is_posted) {
    callback->is_posted = true;
    stream->posted.push_back(callback);
    callbacks_changed.notify_all();
  }
  if (callback->is_done || !callback->blocks) return finish_tasks(stream, 1);
  if (!run_posted_callback(lock, stream)) callbacks_changed.wait_for(lock, FAULT_POLL);
}

static void run_until(Lock &lock, Position end, Clock::time_point deadline = Clock::time_point::max());

// Works on the first task. It may release the lock, so the caller looks at the stream again afterwards.
static void advance(Lock &lock, Position end, Clock::time_point deadline) {
  Task &task = end.stream->tasks.front();
  Position dependency = task.dependency;
  if (task.kernel) return run_leading_kernels(end);
  if (task.callback) return advance_callback(lock, end.stream, task.callback);
  if (dependency.stream && dependency.stream->done < dependency.count) return run_until(lock, dependency, deadline);
  if (task.action) task.action();
  finish_tasks(end.stream, 1);
}

static void run_until(Lock &lock, Position end, Clock::time_point deadline) {
  Stream *stream = end.stream;
  if (has_fault("lost")) stream->failure = Error{LOST_HEARTBEAT, "the device does not respond"};
  while (!stream->failure && stream->done < end.count) {
    if (Clock::now() > deadline) throw Error{SYNC_TIMEOUT, "the stream did not finish in time"};
    if (has_fault("hang")) {
      callbacks_changed.wait_for(lock, FAULT_POLL);
      continue;
    }
    try {
      advance(lock, end, deadline);
    } catch (const Error &error) {
      if (error.status == SYNC_TIMEOUT) throw;
      stream->failure = error;
    }
  }
  if (stream->failure) throw *stream->failure;
}

static Clock::time_point get_deadline(int timeout_ms) {
  return timeout_ms < 0 ? Clock::time_point::max() : Clock::now() + milliseconds(timeout_ms);
}

void drain(Lock &lock, Stream *stream, int timeout_ms) {
  run_until(lock, check_stream(stream)->get_end(), get_deadline(timeout_ms));
}

static Position enqueue(Lock &lock, Stream *stream, Task task) {
  stream = check_stream(stream);
  if (stream->tasks.size() >= QUEUE_DEPTH) run_until(lock, {stream, stream->done + QUEUE_DEPTH / 8});
  if (stream->failure) throw *stream->failure;
  stream->tasks.push_back(std::move(task));
  return stream->get_end();
}

void enqueue_action(Lock &lock, Stream *stream, std::function<void()> action) {
  enqueue(lock, stream, {.action = std::move(action)});
}

void enqueue_kernel(Lock &lock, Stream *stream, Launch launch) { enqueue(lock, stream, {.kernel = std::move(launch)}); }

// Polling must succeed eventually, so the second query of a position runs the stream up to it.
static bool query(Lock &lock, Position position) {
  Stream *stream = position.stream;
  if (!stream || stream->done >= position.count) return true;
  if (stream->last_query >= position.count && !has_fault("hang")) run_until(lock, position);
  stream->last_query = std::max(stream->last_query, position.count);
  return stream->done >= position.count;
}

API int aclrtCreateStream(Stream **stream) {
  return guard([&](Lock &) {
    get_device();
    *stream = new Stream;
    streams.insert(*stream);
  });
}

API int aclrtCreateStreamWithConfig(Stream **stream, uint32_t, uint32_t) { return aclrtCreateStream(stream); }

// The object remains, because events may refer to it.
API int aclrtDestroyStreamForce(Stream *stream) {
  return guard([&](Lock &) {
    finish_tasks(check_stream(stream), stream->tasks.size());
    streams.erase(stream);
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

API int aclrtCreateEventWithFlag(Event **event, uint32_t) {
  *event = new Event;
  return OK;
}

API int aclrtCreateEventExWithFlag(Event **event, uint32_t flags) { return aclrtCreateEventWithFlag(event, flags); }

API int aclrtDestroyEvent(Event *event) {
  return guard([&](Lock &) { delete event; });
}

API int aclrtRecordEvent(Event *event, Stream *stream) {
  return guard([&](Lock &lock) {
    auto time = std::make_shared<Clock::time_point>();
    Position position = enqueue(lock, stream, {.action = [time] { *time = Clock::now(); }});
    *event = {position, time};
  });
}

API int aclrtResetEvent(Event *event, Stream *) {
  return guard([&](Lock &) { *event = {}; });
}

API int aclrtStreamWaitEvent(Stream *stream, Event *event) {
  return guard([&](Lock &lock) { enqueue(lock, stream, {.dependency = event->position}); });
}

API int aclrtSynchronizeEvent(Event *event) {
  return guard([&](Lock &lock) {
    record("\"wait\",\"event\"");
    if (event->position.stream) run_until(lock, event->position);
  });
}

API int aclrtQueryEventStatus(Event *event, int *status) {
  return guard([&](Lock &lock) { *status = query(lock, event->position) ? 1 : 0; });
}

API int aclrtEventElapsedTime(float *elapsed_ms, Event *start, Event *end) {
  return guard([&](Lock &) {
    for (Position position : {start->position, end->position}) {
      bool is_complete = position.stream && position.stream->done >= position.count;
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
    } while (!has_run && callbacks_changed.wait_until(lock, deadline) == std::cv_status::no_timeout);
    for (Stream *stream : std::set(streams)) {
      bool is_overdue = !has_run && !stream->failure && stream->done < stream->last_callback;
      if (is_overdue && !has_fault("hang")) run_until(lock, {stream, stream->last_callback});
    }
  });
  return status != OK || has_run ? status : REPORT_TIMEOUT;
}

// MindSpore's threads for Print and summary operators read these channels. No emulated kernel writes to them.
API void *acltdtCreateChannelWithCapacity(uint32_t, const char *, size_t) { return new char; }

API void *acltdtCreateDataset() { return new char; }

API int acltdtDestroyDataset(char *dataset) {
  delete dataset;
  return OK;
}

API int acltdtQueryChannelSize(void *, size_t *size) {
  *size = 0;
  return OK;
}

API int acltdtReceiveTensor(void *, void *, int32_t timeout_ms) {
  std::this_thread::sleep_for(milliseconds(timeout_ms < 0 ? 100 : std::min(timeout_ms, 100)));
  return QUEUE_EMPTY;
}

}  // namespace cann
