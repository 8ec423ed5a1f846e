"""The studies have no import cycles. The contracts in pyproject.toml cover only the product."""

import grimp


def test_no_modules_of_the_studies_form_a_cycle():
    graph = grimp.build_graph("benchmarks", cache_dir=None)
    modules = {"benchmarks.studies", *graph.find_descendants("benchmarks.studies")}
    packages = [name for name in modules if graph.find_children(name)]
    assert "benchmarks.studies.rehearsal" in packages
    assert {edge for name in packages for edge in graph.nominate_cycle_breakers(name)} == set()
