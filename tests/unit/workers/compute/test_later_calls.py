"""A second training call is refused before the first only if the source shows that it will happen."""

import ast

import pytest

from workers.compute.elastic.later_calls import find_next_call


@pytest.mark.parametrize(
    ("source", "line", "expected"),
    [
        ("model.train(1, data)\nsave()\nmodel.train(2, data)", 1, 3),
        ("model.train(\n1, data)\nother = ms.Model(net)\nother.fit(2, data)", 2, 4),
        ("def main():\n if warm:\n  model.train(1, data)\n model.train(2, data)", 3, 4),
        ("model.train(1, data)\nif more:\n model.train(2, data)", 1, None),
        ("if warm:\n model.train(1, data)\nelse:\n model.train(2, data)", 2, None),
        ("model.train(1, data)\nif done:\n sys.exit()\nmodel.train(2, data)", 1, None),
        ("def main():\n model.train(1, data)\n if done:\n  return\n model.train(2, data)", 2, None),
        ("model.train(1, data)\nmodel = SVC()\nmodel.fit(x, y)", 1, None),
        ("model.train(1, data)\nscaler.fit(x)", 1, None),
        ("def main():\n model.train(1, data)\nmodel.train(2, data)", 2, None),
        ("try:\n model.train(1, data)\nexcept OSError:\n model.train(2, data)", 2, None),
    ],
)
def test_only_an_unconditional_call_of_a_model_counts(source, line, expected):
    assert find_next_call(ast.parse(source), line) == expected
