// The device queues of dataset sink mode: acltdt's channels, and the GetNext operator that reads them.
// They follow the runtime's acl_tdt_channel for channels with a capacity, the only kind on a 910B.
#include <algorithm>
#include <thread>
#include <utility>

#include "emulator.h"

namespace cann {

constexpr size_t MIN_CAPACITY = 2;
constexpr size_t MAX_CAPACITY = 8192;
constexpr int TENSOR_ITEM = 0;  // the other kinds mark the end of the data

// It refers to the caller's bytes until it is sent.
struct DataItem {
  int kind;
  int dtype;
  const char *data;
  size_t size;
};
using Dataset = std::vector<DataItem *>;

struct Column {
  int dtype;
  std::string bytes;
};
using Batch = std::vector<Column>;  // empty for the end of the data

struct Channel {
  std::string name;
  size_t capacity;
  std::deque<Batch> batches;
  std::deque<Position> readers;  // the launches of GetNext that may not have run yet
  bool is_polled = false;  // since the last send
  bool is_destroyed = false;
};

static auto &channels = *new std::map<std::string, Channel *>;

// A device would have run these launches by now, so a host that needs room in the queue counts as waiting for them.
static void run_readers(Lock &lock, Channel *channel) {
  try {
    while (!channel->readers.empty()) {
      Position reader = channel->readers.front();
      if (!try_run(lock, reader)) return;
      std::erase_if(channel->readers, is_reached);
    }
  } catch (const Error &) {
    channel->readers.clear();  // the stream reports its failure to whoever waits for it
  }
}

static void take_batch(Channel *channel, const std::vector<Tensor> &outputs) {
  if (channel->is_destroyed) throw Error{AICPU_EXCEPTION, "GetNext: the channel was destroyed"};
  Batch batch = std::move(channel->batches.front());
  channel->batches.pop_front();
  notify_waiters();
  if (batch.empty()) throw Error{END_OF_SEQUENCE, "GetNext: the data has ended"};
  auto fits = [](const Column &column, const Tensor &output) {
    size_t size = get_dtype_size(output.dtype);
    for (int64_t length : output.shape) size *= length;
    return column.dtype == output.dtype && column.bytes.size() == size;
  };
  if (!std::ranges::equal(batch, outputs, fits)) {
    throw Error{AICPU_EXCEPTION, "GetNext: the batch differs from the outputs in its columns, types or sizes"};
  }
  for (size_t index = 0; index < batch.size(); index++) {
    const std::string &bytes = batch[index].bytes;
    if (!bytes.empty()) copy(outputs[index].data, bytes.data(), bytes.size());
  }
}

void enqueue_get_next(Lock &lock, Stream *stream, const std::string &name, const Tensors &tensors) {
  if (!channels.count(name)) throw Error{INVALID_PARAMETER, "GetNext: no channel is named " + name};
  Channel *channel = channels[name];
  std::vector<Tensor> outputs;
  for (const auto &tensor : tensors) outputs.push_back(*tensor);
  record("\"dequeue\"");
  auto is_ready = [=] { return channel->is_destroyed || !channel->batches.empty(); };
  Position reader = enqueue_action(lock, stream, [=] { take_batch(channel, outputs); }, is_ready);
  std::erase_if(channel->readers, is_reached);
  channel->readers.push_back(reader);
}

API Channel *acltdtCreateChannel(uint32_t, const char *) {
  report({UNSUPPORTED, "a 910B has no channel without a capacity"});
  return nullptr;
}

API Channel *acltdtCreateChannelWithCapacity(uint32_t, const char *name, size_t capacity) {
  Channel *channel = nullptr;
  guard([&](Lock &) {
    bool is_valid = MIN_CAPACITY <= capacity && capacity <= MAX_CAPACITY;
    if (!is_valid) throw Error{INVALID_PARAMETER, "a channel's capacity is outside [2, 8192]"};
    channel = new Channel{name, capacity};
    channels[name] = channel;
  });
  return channel;
}

API int acltdtCleanChannel(Channel *channel) {
  return guard([&](Lock &lock) {
    run_readers(lock, channel);
    channel->batches.clear();
    notify_waiters();
  });
}

// Only this ends a blocked send, since acltdtStopChannel has no effect. The object remains for that thread.
API int acltdtDestroyChannel(Channel *channel) {
  return guard([&](Lock &lock) {
    run_readers(lock, channel);
    channel->is_destroyed = true;
    channel->batches.clear();
    std::erase_if(channels, [&](const auto &entry) { return entry.second == channel; });
    notify_waiters();
  });
}

// MindSpore polls it while 100 batches or 2 GiB are queued.
API int acltdtQueryChannelSize(Channel *channel, size_t *size) {
  return guard([&](Lock &lock) {
    if (std::exchange(channel->is_polled, true)) run_readers(lock, channel);
    *size = channel->batches.size();
  });
}

API int acltdtSendTensor(Channel *channel, const Dataset *dataset, int32_t timeout_ms) {
  return guard([&](Lock &lock) {
    Clock::time_point deadline = get_deadline(timeout_ms);
    auto is_full = [&] { return channel->batches.size() >= channel->capacity; };
    while (is_full()) {
      run_readers(lock, channel);
      if (!is_full()) break;
      if (Clock::now() >= deadline) throw Error{QUEUE_FULL, "the channel is full"};
      wait_for_change(lock);
    }
    if (channel->is_destroyed) throw Error{INVALID_PARAMETER, "the channel was destroyed"};
    channel->is_polled = false;
    Batch &batch = channel->batches.emplace_back();
    for (const DataItem *item : *dataset) {
      if (item->kind == TENSOR_ITEM) batch.push_back({item->dtype, {item->data, item->data + item->size}});
    }
    notify_waiters();
  });
}

// MindSpore's threads for Print and summary operators read their channels. No emulated kernel writes to them.
API int acltdtReceiveTensor(Channel *, Dataset *, int32_t timeout_ms) {
  std::this_thread::sleep_for(std::chrono::milliseconds(timeout_ms < 0 ? 100 : std::min(timeout_ms, 100)));
  return QUEUE_EMPTY;
}

API DataItem *acltdtCreateDataItem(int kind, const int64_t *, size_t, int dtype, const char *data, size_t size) {
  return new DataItem{kind, dtype, data, size};
}

API int acltdtGetDataTypeFromItem(const DataItem *item) { return item->dtype; }

API int acltdtDestroyDataItem(DataItem *item) {
  delete item;
  return OK;
}

API Dataset *acltdtCreateDataset() { return new Dataset; }

API int acltdtAddDataItem(Dataset *dataset, DataItem *item) {
  dataset->push_back(item);
  return OK;
}

API size_t acltdtGetDatasetSize(const Dataset *dataset) { return dataset->size(); }

API DataItem *acltdtGetDataItem(const Dataset *dataset, size_t index) {
  return index < dataset->size() ? (*dataset)[index] : nullptr;
}

API int acltdtDestroyDataset(Dataset *dataset) {
  delete dataset;
  return OK;
}

}  // namespace cann
