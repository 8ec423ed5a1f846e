// HCCL's collectives. Every rank reads its peers' operands directly, as HCCL does in an all-to-all within a mesh. For
// the others, the traced bytes are not those of HCCL's algorithms, and only the order of a reduction follows the ring.
#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>

#include "hccl.h"

namespace cann {

enum DataType { INT8, INT16, INT32, FLOAT16, FLOAT32, INT64, BFLOAT16 = 11 };
enum Reduction { SUM, PRODUCT, MAXIMUM, MINIMUM };

static float decode_float16(uint16_t bits) {
  int exponent = bits >> 10 & 31;
  int mantissa = bits & 1023;
  float special = mantissa ? NAN : INFINITY;
  float finite = exponent ? std::ldexp(float(1024 + mantissa), exponent - 25) : std::ldexp(float(mantissa), -24);
  return std::copysign(exponent == 31 ? special : finite, bits >> 15 ? -1.0f : 1.0f);
}

static uint16_t encode_float16(float value) {
  uint16_t sign = std::signbit(value) << 15;
  if (!std::isfinite(value)) return sign | (std::isnan(value) ? 0x7E00 : 0x7C00);
  int exponent = std::max(std::ilogb(value), -14);
  int units = std::nearbyint(std::ldexp(std::fabs(value), 10 - exponent));
  return sign | std::min(((exponent + 14) << 10) + units, 0x7C00);
}

static float decode_bfloat16(uint16_t bits) { return std::bit_cast<float>(uint32_t(bits) << 16); }

static uint16_t encode_bfloat16(float value) {
  uint32_t bits = std::bit_cast<uint32_t>(value);
  return std::isnan(value) ? 0x7FC0 : (bits + 0x7FFF + (bits >> 16 & 1)) >> 16;
}

template <class Number> static Number apply(int reduction, Number a, Number b) {
  using Wrapping = std::conditional_t<std::is_integral_v<Number>, uint64_t, Number>;
  if (reduction == SUM) return Wrapping(a) + Wrapping(b);
  if (reduction == PRODUCT) return Wrapping(a) * Wrapping(b);
  return reduction == MAXIMUM ? std::max(a, b) : std::min(a, b);
}

template <class Stored, class Decode = std::identity, class Encode = std::identity>
static void accumulate(int reduction, char *totals, const char *terms, size_t size, Decode decode = {},
                       Encode encode = {}) {
  auto *total = reinterpret_cast<Stored *>(totals);
  auto *term = reinterpret_cast<const Stored *>(terms);
  for (size_t index = 0; index < size / sizeof(Stored); index++) {
    total[index] = encode(apply(reduction, decode(total[index]), decode(term[index])));
  }
}

static void accumulate(int type, int reduction, char *totals, const char *terms, size_t size) {
  switch (type) {
    case INT8: return accumulate<int8_t>(reduction, totals, terms, size);
    case INT16: return accumulate<int16_t>(reduction, totals, terms, size);
    case INT32: return accumulate<int32_t>(reduction, totals, terms, size);
    case INT64: return accumulate<int64_t>(reduction, totals, terms, size);
    case FLOAT32: return accumulate<float>(reduction, totals, terms, size);
    case FLOAT16: return accumulate<uint16_t>(reduction, totals, terms, size, decode_float16, encode_float16);
    case BFLOAT16: return accumulate<uint16_t>(reduction, totals, terms, size, decode_bfloat16, encode_bfloat16);
  }
}

static void check_reduction(int type, int reduction, const char *input, const char *output) {
  bool is_known = (unsigned(type) <= INT64 || type == BFLOAT16) && unsigned(reduction) <= MINIMUM;
  bool is_excluded = reduction == PRODUCT && (type == INT16 || type == BFLOAT16);
  if (!is_known || is_excluded) throw Error{HCCL_UNSUPPORTED, "a 910B cannot reduce type " + std::to_string(type)};
  if ((uintptr_t(input) | uintptr_t(output)) % get_element_size(type)) {
    throw Error{HCCL_PARAMETER, "a buffer is not aligned to its type"};
  }
}

// Reduces the ranks' operands, of which each is cut into `chunks` chunks. Chunk i starts at rank first + i, and
// continues around the ring, so a floating-point result depends on the number of ranks.
static void reduce(Operation &operation, Item own, char *output, int type, int reduction, size_t first, size_t chunks) {
  if (is_skipped(own.size)) return fill(output, 0, own.size);
  own.received.resize(own.size);
  copy(own.received.data(), own.address, own.size);
  std::vector<const char *> operands(operation.communicator->rank_count, own.received.data());
  for (Item &item : operation.receives) operands[item.peer] = item.received.data();
  std::string result(own.size, 0);
  size_t element = get_element_size(type);
  size_t chunk_size = (own.size / element + chunks - 1) / chunks * element;
  for (size_t start = 0; start < own.size; start += chunk_size, first++) {
    size_t size = std::min(chunk_size, own.size - start);
    memcpy(&result[start], operands[first % operands.size()] + start, size);
    for (size_t hop = 1; hop < operands.size(); hop++) {
      accumulate(type, reduction, &result[start], operands[(first + hop) % operands.size()] + start, size);
    }
  }
  copy(output, result.data(), own.size);
}

// All ranks must make the same calls in the same order, also those in which they move no bytes.
static void submit_collective(Lock &lock, std::shared_ptr<Operation> operation, Stream *stream, const std::string &name,
                              std::vector<int> arguments) {
  operation->signature = std::hash<std::string>()(name) + operation->communicator->collective_count++;
  for (int argument : arguments) operation->signature = operation->signature * 31 + argument;
  submit(lock, operation, stream);
}

// `describe` adds the items for one peer. `arguments` must be equal on all ranks.
static int run_collective(Communicator *handle, Stream *stream, const std::string &name, std::vector<int> arguments,
                          std::function<void(Operation &, uint32_t)> describe) {
  return guard_hccl([&](Lock &lock) {
    auto operation = create_operation(handle, Family::COLLECTIVE, stream);
    for (uint32_t rank = 0; rank < operation->communicator->rank_count; rank++) describe(*operation, rank);
    submit_collective(lock, operation, stream, name, arguments);
  });
}

// Adds an exchange with a peer. For the rank itself, it adds a copy.
static void add_exchange(Operation &operation, uint32_t peer, char *from, char *to, size_t size) {
  if (peer == operation.communicator->rank) {
    operation.combine = [=](Operation &) { copy(to, from, size); };
    return;
  }
  operation.sends.push_back({peer, from, size});
  operation.receives.push_back({peer, to, size});
}

API int HcclAllReduce(char *input, char *output, uint64_t count, int type, int reduction, Communicator *handle,
                      Stream *stream) {
  return run_collective(handle, stream, __func__, {type, reduction}, [=](Operation &operation, uint32_t peer) {
    check_reduction(type, reduction, check_buffer(input), check_buffer(output));
    size_t size = count * get_element_size(type);
    if (peer != handle->rank) return add_exchange(operation, peer, input, nullptr, size);
    size_t chunks = handle->rank_count;
    operation.combine = [=](Operation &self) { reduce(self, {peer, input, size}, output, type, reduction, 1, chunks); };
  });
}

API int HcclReduceScatter(char *input, char *output, uint64_t count, int type, int reduction, Communicator *handle,
                          Stream *stream) {
  return run_collective(handle, stream, __func__, {type, reduction}, [=](Operation &operation, uint32_t peer) {
    check_reduction(type, reduction, check_buffer(input), check_buffer(output));
    size_t size = count * get_element_size(type);
    Item part = {peer, input + peer * size, size};
    if (peer != handle->rank) return add_exchange(operation, peer, part.address, nullptr, size);
    operation.combine = [=](Operation &self) { reduce(self, part, output, type, reduction, peer + 1, 1); };
  });
}

API int HcclAllGather(char *input, char *output, uint64_t count, int type, Communicator *handle, Stream *stream) {
  if (count == 0) return OK;
  return run_collective(handle, stream, __func__, {type}, [=](Operation &operation, uint32_t peer) {
    size_t size = count_bytes(count, type);
    add_exchange(operation, peer, check_buffer(input), check_buffer(output) + peer * size, size);
  });
}

API int HcclAlltoAll(char *input, uint64_t count, int type, char *output, uint64_t output_count, int output_type,
                     Communicator *handle, Stream *stream) {
  return run_collective(handle, stream, __func__, {type}, [=](Operation &operation, uint32_t peer) {
    bool is_valid = count == output_count && type == output_type && input != output;
    if (!is_valid) throw Error{HCCL_PARAMETER, "the buffers must be distinct, with one count and type"};
    size_t size = count * get_element_size(type);
    add_exchange(operation, peer, check_buffer(input) + peer * size, check_buffer(output) + peer * size, size);
  });
}

// The memory and the counts of one direction of an all-to-all. Offsets are in elements.
struct Side {
  char *address;
  const uint64_t *counts;
  const uint64_t *offsets;
  int type;

  Item describe(uint32_t peer) const {
    size_t size = count_bytes(counts[peer], type);
    if (size) check_pointers({address});
    return {peer, size ? check_buffer(address + offsets[peer] * get_element_size(type)) : nullptr, size};
  }
};

// Beyond one mesh, HCCL first all-gathers the counts on the caller's stream, and the host waits for that stream.
static void gather_counts(Lock &lock, Communicator *handle, Stream *stream) {
  auto operation = create_operation(handle, Family::COLLECTIVE, stream);
  for (uint32_t peer : list_peers(*handle)) add_exchange(*operation, peer, nullptr, nullptr, 1);
  submit_collective(lock, operation, stream, __func__, {});
  record("\"wait\",\"stream\"");
  drain(lock, stream);
}

// It serves all peers at once. HCCL moves the same slice of each in a round, which cannot deadlock and is not modeled.
API int HcclAlltoAllV(char *input, const uint64_t *send_counts, const uint64_t *send_offsets, int send_type,
                      char *output, const uint64_t *receive_counts, const uint64_t *receive_offsets, int receive_type,
                      Communicator *handle, Stream *stream) {
  return guard_hccl([&](Lock &lock) {
    check_pointers({send_counts, send_offsets, receive_counts, receive_offsets});
    if (input && input == output) throw Error{HCCL_PARAMETER, "the buffers must be distinct"};
    auto operation = create_operation(handle, Family::ALL_TO_ALL, stream);
    operation->lanes = handle->rank_count;
    for (uint32_t peer = 0; peer < handle->rank_count; peer++) {
      if (peer == handle->rank && !send_counts[peer] && !receive_counts[peer]) continue;
      operation->sends.push_back(Side{input, send_counts, send_offsets, send_type}.describe(peer));
      operation->receives.push_back(Side{output, receive_counts, receive_offsets, receive_type}.describe(peer));
    }
    pair_own_items(*operation);
    attach_links(lock, *operation);
    if (!handle->is_one_mesh) gather_counts(lock, handle, stream);
    submit_collective(lock, operation, stream, "HcclAlltoAllV", {});
  });
}

API int HcclBroadcast(char *address, uint64_t count, int type, uint32_t root, Communicator *handle, Stream *stream) {
  if (count == 0) return OK;
  return run_collective(handle, stream, __func__, {type, int(root)}, [=](Operation &operation, uint32_t peer) {
    check_rank(*handle, root);
    Item item = {peer, check_buffer(address), count_bytes(count, type)};
    if (peer == handle->rank) return;
    // The empty items create the links between the other ranks, as every collective does.
    if (handle->rank == root) operation.sends.push_back(item);
    else operation.receives.push_back(peer == root ? item : Item{peer, nullptr, 0});
  });
}

API int HcclBarrier(Communicator *handle, Stream *stream) {
  return run_collective(handle, stream, __func__, {}, [=](Operation &operation, uint32_t peer) {
    if (peer != handle->rank) add_exchange(operation, peer, nullptr, nullptr, 1);
  });
}

}  // namespace cann
