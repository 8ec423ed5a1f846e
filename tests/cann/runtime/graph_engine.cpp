// The classes of CANN's graph library that MindSpore's operator adapters construct, even without a graph.
// Each has the layout of its public header: one shared pointer. An operator remembers only its type.
#include <map>
#include <memory>
#include <string>
#include <vector>

#pragma GCC visibility push(default)
namespace ge {

enum Format {};
enum DataType {};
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

struct Operator {
  virtual ~Operator() = default;
  Text type;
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
};

Operator::Operator(const char *type) : type(std::make_shared<std::string>(type)) {}
Operator::Operator(const std::string &type) : Operator(type.c_str()) {}
Operator::Operator(const char *, const char *type) : Operator(type) {}
Operator::Operator(const std::string &, const std::string &type) : Operator(type) {}
Operator::Operator(const AscendString &, const AscendString &type) : Operator(type.GetString()) {}
std::string Operator::GetOpType() const { return *type; }
std::string Operator::GetName() const { return *type; }
int Operator::GetName(AscendString &result) const { return GetOpType(result); }
TensorDesc Operator::GetOutputDesc(unsigned) const { return {}; }
TensorDesc Operator::GetOutputDesc(const std::string &) const { return {}; }

int Operator::GetOpType(AscendString &result) const {
  result.text = type;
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
