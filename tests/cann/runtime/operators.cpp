// The two ways to launch a kernel: aclnn's two-phase calls, and aclop, for which CANN compiles each shape.
// Both encode a call as JSON, which calls.py decodes.
#include <cmath>
#include <cstdarg>
#include <cstring>
#include <set>

#include "emulator.h"

namespace cann {

constexpr int UNDEFINED_DTYPE = -1;
enum SystemOption { DETERMINISTIC, DEBUG_KERNEL, STRONG_CONSISTENCY };

// An argument that the caller creates and destroys. `kind` is its letter in a signature; see declarations.py.
struct Handle {
  char kind;
  std::string json;
  Tensors tensors;
  std::vector<Handle *> members;
};

struct Executor {
  Plan plan;
  Tensors tensors;
  std::string name;
  bool is_repeatable = false;
};

struct Buffer {
  char *data;
  size_t size;
};

static auto &handles = *new std::set<const Handle *>;
static bool is_deterministic = false;

size_t get_dtype_size(int dtype) {
  static const auto &sizes = *new std::map<int, size_t>{{0, 4}, {1, 2},  {2, 1},  {3, 4},  {4, 1},  {6, 2},   {7, 2}, {8, 4},
                                                        {9, 8}, {10, 8}, {11, 8}, {12, 1}, {16, 8}, {17, 16}, {27, 2}};
  return sizes.count(dtype) ? sizes.at(dtype) : 0;
}

static std::string encode(int64_t value) { return std::to_string(value); }

static std::string encode(bool value) { return value ? "true" : "false"; }

static std::string encode(const char *text) { return text ? "\"" + std::string(text) + "\"" : "null"; }

static std::string encode(double value) {
  if (!std::isfinite(value)) return std::isnan(value) ? "NaN" : value > 0 ? "Infinity" : "-Infinity";
  char text[32];
  snprintf(text, sizeof text, "%.17e", value);
  return text;
}

template <class As, class Value> static std::string encode_list(const Value *values, size_t count) {
  std::string json;
  for (size_t index = 0; index < count; index++) json += (index ? "," : "") + encode(As(values[index]));
  return "[" + json + "]";
}

static std::string encode_bytes(const std::string &bytes) {
  std::string hex;
  for (unsigned char byte : bytes) hex += {"0123456789abcdef"[byte >> 4], "0123456789abcdef"[byte & 15]};
  return "\"" + hex + "\"";
}

static std::string encode(const Tensor &tensor) {
  return "{\"dtype\":" + std::to_string(tensor.dtype) + ",\"format\":" + std::to_string(tensor.format) +
         ",\"shape\":" + encode_list<int64_t>(tensor.shape.data(), tensor.shape.size()) +
         ",\"strides\":" + encode_list<int64_t>(tensor.strides.data(), tensor.strides.size()) +
         ",\"offset\":" + std::to_string(tensor.offset) +
         ",\"constant\":" + (tensor.is_on_host ? encode_bytes(tensor.constant) : "null") + "}";
}

static Handle *create_handle(Handle handle) {
  Lock lock = lock_runtime();
  auto *created = new Handle(std::move(handle));
  handles.insert(created);
  return created;
}

static int destroy_handle(const Handle *handle) {
  if (!handle) return OK;
  int status = guard([&](Lock &) {
    if (!handles.erase(handle)) throw Error{INVALID_PARAMETER, "the object does not exist"};
  });
  if (status != OK) return status;
  for (Handle *member : handle->members) destroy_handle(member);
  delete handle;
  return OK;
}

static Handle *create_tensor(Tensor tensor) { return create_handle({'T', "", {std::make_shared<Tensor>(tensor)}}); }

// Returns an argument's JSON, and appends its tensors.
static std::string encode_handle(const Handle *handle, char kind, Tensors &tensors) {
  if (!handle) return "null";
  if (!handles.count(handle) || handle->kind != kind) {
    throw Error{INVALID_OPERAND, std::string("an argument is not of the declared kind ") + kind};
  }
  if (kind == 'T') {
    tensors.push_back(handle->tensors[0]);
    return encode(*tensors.back());
  }
  if (kind != 'L') return handle->json;
  std::string json;
  for (Handle *member : handle->members) json += (json.empty() ? "" : ",") + encode_handle(member, 'T', tensors);
  return "[" + json + "]";
}

static void launch(Lock &lock, Stream *stream, size_t plan, const Tensors &tensors) {
  Launch launch = {plan, tensors};
  for (const auto &tensor : tensors) launch.addresses.push_back(tensor->data);
  record("\"kernel\"," + std::to_string(plan));
  enqueue_kernel(lock, stream, std::move(launch));
}

// As in CANN 9.1 (rtCtxSetSysParamOpt), it needs a context, but sets the value for the whole process.
// A call keeps the mode in which it was planned.
API int aclrtCtxSetSysParamOpt(int option, int64_t value) {
  return guard([&](Lock &) {
    bool is_known = option >= DETERMINISTIC && option <= STRONG_CONSISTENCY && (value == 0 || value == 1);
    if (!is_known) throw Error{INVALID_PARAMETER, "the option or its value is unknown"};
    check_thread_context();
    if (option == DETERMINISTIC) is_deterministic = value;
  });
}

// aclnn

API Handle *aclCreateTensor(const int64_t *shape, uint64_t rank, int dtype, const int64_t *strides, int64_t offset,
                            int format, const int64_t *, uint64_t, char *data) {
  return create_tensor({dtype, format, Dims(shape, shape + rank), Dims(strides, strides + (strides ? rank : 0)), offset, data});
}

API Handle *aclCreateScalar(const char *value, int dtype) {
  std::string bytes = encode_bytes({value, get_dtype_size(dtype)});
  return create_handle({'S', "{\"dtype\":" + std::to_string(dtype) + ",\"scalar\":" + bytes + "}"});
}

API Handle *aclCreateIntArray(const int64_t *values, uint64_t count) {
  return create_handle({'I', encode_list<int64_t>(values, count)});
}

API Handle *aclCreateFloatArray(const float *values, uint64_t count) {
  return create_handle({'F', encode_list<double>(values, count)});
}

API Handle *aclCreateBoolArray(const uint8_t *values, uint64_t count) {
  return create_handle({'B', encode_list<bool>(values, count)});
}

API Handle *aclCreateTensorList(Handle **tensors, uint64_t count) {
  return create_handle({'L', "", {}, {tensors, tensors + count}});
}

API int aclDestroyTensor(Handle *handle) { return destroy_handle(handle); }
API int aclDestroyScalar(Handle *handle) { return destroy_handle(handle); }
API int aclDestroyIntArray(Handle *handle) { return destroy_handle(handle); }
API int aclDestroyFloatArray(Handle *handle) { return destroy_handle(handle); }
API int aclDestroyBoolArray(Handle *handle) { return destroy_handle(handle); }
API int aclDestroyTensorList(Handle *handle) { return destroy_handle(handle); }

// The caller frees the array.
API int aclGetViewShape(const Handle *handle, int64_t **shape, uint64_t *rank) {
  const Dims &dims = handle->tensors[0]->shape;
  *shape = new int64_t[dims.size()];
  *rank = dims.size();
  std::copy(dims.begin(), dims.end(), *shape);
  return OK;
}

API int aclSetTensorAddr(Executor *, size_t, Handle *tensor, char *data) {
  return guard([&](Lock &) { tensor->tensors[0]->data = data; });
}

API int aclSetDynamicTensorAddr(Executor *executor, size_t index, size_t member, Handle *list, char *data) {
  return aclSetTensorAddr(executor, index, list->members.at(member), data);
}

API int aclSetAclOpExecutorRepeatable(Executor *executor) {
  executor->is_repeatable = true;
  return OK;
}

API int aclDestroyAclOpExecutor(Executor *executor) {
  delete executor;
  return OK;
}

static std::string encode_argument(char kind, va_list *arguments, Tensors &tensors) {
  switch (kind) {
    case 'i': return encode(va_arg(*arguments, int64_t));
    case 'n': return encode(int64_t(va_arg(*arguments, int)));
    case 'b': return encode(bool(va_arg(*arguments, int)));
    case 'd': return encode(va_arg(*arguments, double));
    case 's': return encode(va_arg(*arguments, const char *));
    default: return encode_handle(va_arg(*arguments, const Handle *), kind, tensors);
  }
}

// The first phase, to which each generated aclnn...GetWorkspaceSize forwards.
extern "C" int plan_aclnn(const char *name, const char *signature, uint64_t *workspace, Executor **executor, ...) {
  va_list arguments;
  va_start(arguments, executor);
  int status = guard([&](Lock &) {
    Tensors tensors;
    std::string json;
    try {
      for (const char *kind = signature; *kind; kind++) {
        json += (json.empty() ? "" : ",") + encode_argument(*kind, &arguments, tensors);
      }
    } catch (const Error &error) {
      throw Error{error.status, std::string(name) + ": " + error.message};
    }
    Plan plan = plan_kernel(encode(name) + ",[" + json + "],null," + encode(is_deterministic));
    *workspace = plan.workspace_bytes;
    *executor = new Executor{plan, tensors, name};
  });
  va_end(arguments);
  return status;
}

// The second phase. It consumes an executor that is not repeatable. The workspace must exist, but is not written.
extern "C" int launch_aclnn(const char *name, const char *workspace, uint64_t size, Executor *executor, Stream *stream) {
  return guard([&](Lock &lock) {
    if (!executor || executor->name != name) throw Error{INVALID_OPERAND, std::string(name) + " has a wrong executor"};
    if (size < executor->plan.workspace_bytes) throw Error{INVALID_OPERAND, std::string(name) + " lacks its workspace"};
    if (executor->plan.workspace_bytes) locate(workspace, size);
    launch(lock, stream, executor->plan.number, executor->tensors);
    if (!executor->is_repeatable) delete executor;
  });
}

// aclop

API size_t aclDataTypeSize(int dtype) { return get_dtype_size(dtype); }

API Handle *aclCreateTensorDesc(int dtype, int rank, const int64_t *shape, int format) {
  return create_tensor({dtype, format, Dims(shape, shape + rank)});
}

API void aclDestroyTensorDesc(Handle *description) { destroy_handle(description); }

API int aclSetTensorFormat(Handle *description, int format) {
  description->tensors[0]->format = format;
  return OK;
}

API int aclSetTensorShape(Handle *description, int rank, const int64_t *shape) {
  description->tensors[0]->shape.assign(shape, shape + rank);
  return OK;
}

API int aclSetTensorPlaceMent(Handle *description, int placement) {
  description->tensors[0]->is_on_host = placement != 0;
  return OK;
}

API int aclSetTensorConst(Handle *description, const char *data, size_t size) {
  description->tensors[0]->is_on_host = true;
  description->tensors[0]->constant.assign(data, size);
  return OK;
}

API size_t aclGetTensorDescNumDims(const Handle *description) { return description->tensors[0]->shape.size(); }

API int64_t aclGetTensorDescDim(const Handle *description, size_t axis) { return description->tensors[0]->shape.at(axis); }

API int aclGetTensorDescDimV2(const Handle *description, size_t axis, int64_t *length) {
  *length = aclGetTensorDescDim(description, axis);
  return OK;
}

API Buffer *aclCreateDataBuffer(char *data, size_t size) { return new Buffer{data, size}; }

API int aclUpdateDataBuffer(Buffer *buffer, char *data, size_t size) {
  *buffer = {data, size};
  return OK;
}

API int aclDestroyDataBuffer(Buffer *buffer) {
  delete buffer;
  return OK;
}

using Attributes = std::map<std::string, std::string>;

static int set_attribute(Attributes *attributes, const char *name, const std::string &json) {
  (*attributes)[name] = json;
  return OK;
}

API Attributes *aclopCreateAttr() { return new Attributes; }
API int aclopSetAttrBool(Attributes *to, const char *name, uint8_t value) { return set_attribute(to, name, encode(bool(value))); }
API int aclopSetAttrInt(Attributes *to, const char *name, int64_t value) { return set_attribute(to, name, encode(value)); }
API int aclopSetAttrDataType(Attributes *to, const char *name, int value) { return aclopSetAttrInt(to, name, value); }
API int aclopSetAttrFloat(Attributes *to, const char *name, float value) { return set_attribute(to, name, encode(double(value))); }
API int aclopSetAttrString(Attributes *to, const char *name, const char *value) { return set_attribute(to, name, encode(value)); }

API int aclopSetAttrListBool(Attributes *to, const char *name, int count, const uint8_t *values) {
  return set_attribute(to, name, encode_list<bool>(values, count));
}

API int aclopSetAttrListInt(Attributes *to, const char *name, int count, const int64_t *values) {
  return set_attribute(to, name, encode_list<int64_t>(values, count));
}

API int aclopSetAttrListDataType(Attributes *to, const char *name, int count, const int *values) {
  return set_attribute(to, name, encode_list<int64_t>(values, count));
}

API int aclopSetAttrListFloat(Attributes *to, const char *name, int count, const float *values) {
  return set_attribute(to, name, encode_list<double>(values, count));
}

API int aclopSetAttrListString(Attributes *to, const char *name, int count, const char **values) {
  return set_attribute(to, name, encode_list<const char *>(values, count));
}

API int aclopSetAttrListListInt(Attributes *to, const char *name, int count, const int *lengths, const int64_t **lists) {
  std::string json;
  for (int index = 0; index < count; index++) json += (index ? "," : "") + encode_list<int64_t>(lists[index], lengths[index]);
  return set_attribute(to, name, "[" + json + "]");
}

// Joins descriptions with their buffers, and appends the tensors. An omitted optional input has no type.
static std::string encode_operands(int count, Handle **descriptions, Buffer **buffers, Tensors &tensors) {
  std::string json;
  for (int index = 0; index < count; index++) {
    Handle *description = descriptions[index];
    bool is_omitted = !description || description->tensors[0]->dtype == UNDEFINED_DTYPE;
    json += (index ? "," : "");
    if (is_omitted) {
      json += "null";
      continue;
    }
    Tensor &tensor = *description->tensors[0];
    tensor.data = buffers[index] ? buffers[index]->data : nullptr;
    if (tensor.is_on_host && tensor.data && !is_device_address(tensor.data)) {
      tensor.constant.assign(tensor.data, buffers[index]->size);
    }
    json += encode_handle(description, 'T', tensors);
  }
  return "[" + json + "]";
}

static std::string get_channel_name(const Attributes *attributes) {
  if (!attributes || !attributes->count("channel_name")) throw Error{INVALID_OPERAND, "channel_name is missing"};
  const std::string &quoted = attributes->at("channel_name");
  return quoted.substr(1, quoted.size() - 2);
}

API int aclopCompileAndExecute(const char *type, int input_count, Handle **inputs, Buffer **input_buffers,
                               int output_count, Handle **outputs, Buffer **output_buffers,
                               const Attributes *attributes, int, int, const char *, Stream *stream) {
  return guard([&](Lock &lock) {
    Tensors tensors;
    std::string call = encode(type) + ",[" + encode_operands(input_count, inputs, input_buffers, tensors);
    call += "," + encode_operands(output_count, outputs, output_buffers, tensors) + "],{";
    if (!strcmp(type, "InitData")) return;  // the host has created the channel
    if (!strcmp(type, "GetNext")) return enqueue_get_next(lock, stream, get_channel_name(attributes), tensors);
    for (const auto &[name, json] : attributes ? *attributes : Attributes()) {
      call += (call.back() == '{' ? "\"" : ",\"") + name + "\":" + json;
    }
    launch(lock, stream, plan_kernel(call + "}").number, tensors);
  });
}

// Waits for the kernel, because it returns the shapes of the outputs.
API int aclopCompileAndExecuteV2(const char *type, int input_count, Handle **inputs, Buffer **input_buffers,
                                 int output_count, Handle **outputs, Buffer **output_buffers,
                                 const Attributes *attributes, int engine, int flag, const char *path, Stream *stream) {
  int status = aclopCompileAndExecute(type, input_count, inputs, input_buffers, output_count, outputs, output_buffers,
                                      attributes, engine, flag, path, stream);
  return status != OK ? status : guard([&](Lock &lock) {
    record("\"wait\",\"stream\"");
    drain(lock, stream);
  });
}

// Compiled operators get their workspace from this allocator. Emulated ones need none.
API void *aclrtAllocatorCreateDesc() { return new char; }

}  // namespace cann
