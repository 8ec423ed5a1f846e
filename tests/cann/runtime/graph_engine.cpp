// The classes of CANN's graph library that MindSpore's operator adapters construct, even without a graph.
// Each has the layout of its public header: one shared pointer. An operator remembers its type and attributes.
#include <any>
#include <map>
#include <memory>
#include <string>
#include <vector>

#pragma GCC visibility push(default)
namespace ge {

enum Format {};
enum DataType : int {};
using Text = std::shared_ptr<std::string>;

struct AscendString {
  Text text;
  AscendString(const char *value);
  const char *GetString() const;
};

AscendString::AscendString(const char *value) : text(std::make_shared<std::string>(value ? value : "")) {}
const char *AscendString::GetString() const { return text ? text->c_str() : ""; }

struct Shape {
  Text unused;
  Shape();
  Shape(const std::vector<long> &);
};

Shape::Shape() {}
Shape::Shape(const std::vector<long> &) {}

struct TensorDesc {
  Text unused;
  TensorDesc();
  TensorDesc(Shape, Format, DataType);
  TensorDesc(TensorDesc &&);
  TensorDesc(const TensorDesc &);
};

TensorDesc::TensorDesc() {}
TensorDesc::TensorDesc(Shape, Format, DataType) {}
TensorDesc::TensorDesc(TensorDesc &&) {}
TensorDesc::TensorDesc(const TensorDesc &) {}

struct Tensor {
  Text unused;
  Tensor();
};

Tensor::Tensor() {}

struct TensorType {
  Text unused;
  TensorType(const std::initializer_list<DataType> &);
};

TensorType::TensorType(const std::initializer_list<DataType> &) {}

struct Promote {
  Text unused;
  Promote(const std::initializer_list<const char *> &);
};

Promote::Promote(const std::initializer_list<const char *> &) {}

using std::string;
using std::vector;

struct OperatorState {
  string type;
  std::map<string, std::any> attributes;
};

struct Operator {
  virtual ~Operator() = default;
  std::shared_ptr<OperatorState> state;
  Operator(const char *type);
  Operator(const std::string &type);
  Operator(const char *name, const char *type);
  Operator(const std::string &name, const std::string &type);
  Operator(const AscendString &name, const AscendString &type);
  std::string GetOpType() const;
  std::string GetName() const;
  int GetOpType(AscendString &result) const;
  int GetName(AscendString &result) const;
  TensorDesc GetOutputDesc(unsigned) const;
  TensorDesc GetOutputDesc(const std::string &) const;

  // MindSpore passes each attribute of an aclop operator through these functions, and reads the defaults from them.
  // All integers are stored as long, and all texts as strings.
  template <class Stored, class Value> static Stored convert(const Value &value) {
    if constexpr (std::is_same_v<Value, AscendString>) {
      return value.GetString();
    } else if constexpr (std::is_constructible_v<Stored, Value> || std::is_enum_v<Stored>) {
      return Stored(value);
    } else {
      Stored elements;
      for (const auto &element : value) elements.push_back(convert<typename Stored::value_type>(element));
      return elements;
    }
  }

#define SET(Name, Value, Stored)                                    \
  __attribute__((used)) Operator &SetAttr(Name name, Value value) { \
    state->attributes[name] = convert<Stored>(value);               \
    return *this;                                                   \
  }
#define REGISTER(Value, Stored) \
  __attribute__((used)) void AttrRegister(const char *name, Value value) { state->attributes[name] = convert<Stored>(value); }
#define GET(Name, Value, Stored)                                                                              \
  __attribute__((used)) unsigned GetAttr(Name name, Value &value) const {                                     \
    auto found = state->attributes.find(name);                                                                \
    const Stored *stored = found == state->attributes.end() ? nullptr : std::any_cast<Stored>(&found->second); \
    value = stored ? convert<Value>(*stored) : Value();                                                       \
    return stored ? 0 : -1;                                                                                   \
  }
#define ACCESS(Parameter, Value, Stored) \
  SET(const char *, Parameter, Stored) SET(const string &, Parameter, Stored) REGISTER(Parameter, Stored) \
  GET(const char *, Value, Stored) GET(const string &, Value, Stored)
#define ACCESS_NUMBER(Value, Stored) ACCESS(Value, Value, Stored) ACCESS(const vector<Value> &, vector<Value>, vector<Stored>)
#define ACCESS_OBJECT(Value, Stored) ACCESS(const Value &, Value, Stored) ACCESS(const vector<Value> &, vector<Value>, vector<Stored>)
  ACCESS_NUMBER(bool, bool)
  ACCESS_NUMBER(float, float)
  ACCESS_NUMBER(int, long)
  ACCESS_NUMBER(long, long)
  ACCESS_OBJECT(DataType, long)
  ACCESS_OBJECT(string, string)
  ACCESS(const Tensor &, Tensor, Tensor)
  ACCESS(const vector<vector<long>> &, vector<vector<long>>, vector<vector<long>>)
  SET(const char *, unsigned, long)
  SET(const char *, const char *, string)
  REGISTER(const AscendString &, string)
  REGISTER(const vector<AscendString> &, vector<string>)
};

Operator::Operator(const char *type) : state(std::make_shared<OperatorState>(OperatorState{type})) {}
Operator::Operator(const std::string &type) : Operator(type.c_str()) {}
Operator::Operator(const char *, const char *type) : Operator(type) {}
Operator::Operator(const std::string &, const std::string &type) : Operator(type) {}
Operator::Operator(const AscendString &, const AscendString &type) : Operator(type.GetString()) {}
std::string Operator::GetOpType() const { return state->type; }
std::string Operator::GetName() const { return state->type; }
int Operator::GetName(AscendString &result) const { return GetOpType(result); }
TensorDesc Operator::GetOutputDesc(unsigned) const { return {}; }
TensorDesc Operator::GetOutputDesc(const std::string &) const { return {}; }

int Operator::GetOpType(AscendString &result) const {
  result = state->type.c_str();
  return 0;
}

// Every type exists here. Its launch fails if no kernel declares it.
struct OperatorFactory {
  static bool IsExistOp(const char *);
  static bool IsExistOp(const std::string &);
  static Operator CreateOperator(const char *name, const char *type);
  static Operator CreateOperator(const std::string &name, const std::string &type);
};

bool OperatorFactory::IsExistOp(const char *) { return true; }
bool OperatorFactory::IsExistOp(const std::string &) { return true; }
Operator OperatorFactory::CreateOperator(const char *, const char *type) { return Operator(type); }
Operator OperatorFactory::CreateOperator(const std::string &, const std::string &type) { return Operator(type); }

// Inline code of CANN's headers adds error descriptions to this map when the plugin loads.
struct StatusFactory {
  std::map<uint32_t, std::string> descriptions;
  static StatusFactory *Instance();
};

StatusFactory *StatusFactory::Instance() {
  static auto *factory = new StatusFactory;
  return factory;
}

}  // namespace ge
#pragma GCC visibility pop
