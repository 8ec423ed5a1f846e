"""A strict YAML loader with YAML 1.2 scalars. Ambiguous input is rejected with its line and column."""

import math
import re
from typing import Any

import yaml

TAG = "tag:yaml.org,2002:"
TEXT = TAG + "str"
INTEGER = re.compile(r"[-+]?(0x[0-9a-fA-F_]+|0o[0-7_]+|0b[01_]+|[0-9][0-9_]*)")
FLOAT = re.compile(
    r"[-+]?(\.[0-9][0-9_]*|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)"
)
MAX_NESTING = 100
TOO_DEEP = "it is nested too deeply; flatten it"
BASES = {"0x": 16, "0o": 8, "0b": 2}
# YAML 1.2 has only true and false, but a user who writes "augment: no" means false.
BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class _Loader(yaml.SafeLoader):
    """Rejects duplicate keys and keys without a value, as in {a, b: 1}, which PyYAML silently accepts.

    YAML aliases are rejected too, because a few lines of them can expand to gigabytes.
    """

    depth = 0
    count = 0
    max_nodes = math.inf

    def fetch_flow_collection_start(self, TokenClass: Any) -> None:
        """Stop at deep nesting, which the scanner would otherwise read ahead in quadratic time."""
        if self.flow_level > MAX_NESTING:
            raise _error_at(self.get_mark(), TOO_DEEP)
        super().fetch_flow_collection_start(TokenClass)

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node | None:
        """Compose a node, and reject aliases and documents that are too deep or have too many nodes."""
        if self.check_event(yaml.AliasEvent):
            mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
            raise _error_at(
                mark, "YAML aliases are not supported; repeat the value, or quote a string that starts with *"
            )
        if self.depth == MAX_NESTING:  # Python's recursion limit would depend on the caller
            raise _error_at(self.peek_event().start_mark, TOO_DEEP)  # type: ignore[no-untyped-call]
        self.count += 1
        if self.count > self.max_nodes:
            raise ValueError(f"has more than {self.max_nodes} keys and values; put data into the code folder")
        self.depth += 1
        node = super().compose_node(parent, index)
        self.depth -= 1
        return node

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Build a value. PyYAML's constructors assume that a value suits its explicit tag."""
        try:
            return super().construct_object(node, deep)
        except (AttributeError, LookupError) as error:
            raise _error_at(node.start_mark, f"the value does not match its tag {node.tag}; remove the tag") from error

    def construct_mapping(self, node: yaml.Node, deep: bool = False) -> dict[Any, Any]:
        """Build a mapping whose keys stay strings, including `on` and `1`."""
        if not isinstance(node, yaml.MappingNode):
            raise _error_at(node.start_mark, f"the value does not match its tag {node.tag}; remove the tag")
        found: dict[Any, Any] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise _error_at(
                    key.start_mark, "a key must be plain text; put a value that begins with a bracket in quotes"
                )
            if key.value in found:
                raise _error_at(key.start_mark, f"{key.value!r} appears twice; keep one")
            if node.flow_style and ":" not in self.buffer[key.end_mark.index : value.start_mark.index]:
                text = "has no value; put a space after the colon and use a decimal point: {rate: 0.25}"
                raise _error_at(key.start_mark, f"{key.value!r} {text}")
            found[key.value] = self.construct_object(value, deep=deep)
        return found


def _error_at(mark: Any, text: str) -> yaml.MarkedYAMLError:
    return yaml.constructor.ConstructorError(None, None, text, mark)


def _construct_number(_: yaml.SafeLoader, node: yaml.ScalarNode) -> int | float | str:
    """Return a number; one that is too large for a float stays text, since it may be a hash such as 12e456789."""
    text = node.value.replace("_", "").lower()
    if INTEGER.fullmatch(node.value):
        return int(text, BASES.get(text.lstrip("+-")[:2], 10))
    if text.endswith(("inf", "nan")):
        return float(text.replace(".", ""))
    value = float(text)
    return str(node.value) if value in (float("inf"), float("-inf")) else value


def _construct_bool(_: yaml.SafeLoader, node: yaml.ScalarNode) -> bool:
    return BOOLEANS[node.value.lower()]


def _install() -> None:
    spellings = "|".join(form for word in BOOLEANS for form in (word, word.capitalize(), word.upper()))
    _Loader.yaml_implicit_resolvers = {}
    _Loader.add_implicit_resolver(TAG + "bool", re.compile(f"({spellings})$"), list("tTyYoOfFnN"))
    numbers = re.compile(f"({INTEGER.pattern}|{FLOAT.pattern})$")
    _Loader.add_implicit_resolver(TAG + "float", numbers, list("-+.0123456789"))
    _Loader.add_implicit_resolver(TAG + "null", re.compile("(~|null|Null|NULL|)$"), ["~", "n", "N", ""])
    _Loader.add_constructor(TAG + "float", _construct_number)
    _Loader.add_constructor(TAG + "bool", _construct_bool)


_install()


def load(text: str, texts: frozenset[str] | None = frozenset(), max_nodes: float = math.inf) -> Any:
    """Parse a document. Scalars under the keys in `texts` (None: all keys) stay strings. Raises yaml.YAMLError."""
    loader = _Loader(text)
    loader.max_nodes = max_nodes
    try:
        node = loader.get_single_node()
        fields = node.value if isinstance(node, yaml.MappingNode) else ()
        for key, value in fields:
            is_listed = texts is not None and isinstance(key, yaml.ScalarNode) and key.value in texts
            if texts is None or is_listed:
                _keep_text(value)
        return None if node is None else loader.construct_document(node)
    finally:
        loader.dispose()


def load_plain(text: str) -> Any:
    """Parse a single plain value outside of a document, in which "#" and ": " have no special meaning."""
    loader = _Loader("")
    node = yaml.ScalarNode(loader.resolve(yaml.ScalarNode, text, (True, False)), text)  # type: ignore[no-untyped-call]
    return loader.construct_document(node)


def _keep_text(node: yaml.Node) -> None:
    """Turn numbers and booleans in a node back into the text as written: 1.10 stays 1.10."""
    match node:
        case yaml.ScalarNode(tag="tag:yaml.org,2002:float" | "tag:yaml.org,2002:bool"):
            node.tag = TEXT
        case yaml.MappingNode(value=pairs):
            for _, value in pairs:
                _keep_text(value)
        case yaml.SequenceNode(value=items):
            for item in items:
                _keep_text(item)
