"""Static checks of the web UI's JavaScript modules and templates."""

import inspect
import json
import re
from graphlib import TopologicalSorter

from api.cli.render import USER_FRAME
from api.rest.routes.pages import WEB
from workers.common.jobfolder.aliases import ALIASES
from workers.common.messages.plurals import MODIFIERS, NOUNS
from workers.common.messages.reason import MESSAGES
from workers.common.spec import model
from workers.numerics.metrics import BUILT_IN_METRICS

SCRIPTS = (WEB / "static").glob("*.js")
MODULES = {path.name: path.read_text(encoding="utf-8") for path in SCRIPTS if path.name != "plotly.min.js"}
WORDS = {key: texts for path in (WEB / "words").glob("*.json") for key, texts in json.loads(path.read_bytes()).items()}


def test_imports_are_local_and_acyclic() -> None:
    imports = re.compile(r"""\b(?:from |import[ (])["'](?:\./)?([^"']+)["']""")
    graph = {name: imports.findall(source) for name, source in MODULES.items()}
    assert "muster.js" in graph["job.js"]
    assert set(TopologicalSorter(graph).static_order()) == MODULES.keys()


def test_referenced_ui_strings_exist() -> None:
    sources = [*MODULES.values(), *(path.read_text(encoding="utf-8") for path in (WEB / "templates").iterdir())]
    used = set(re.findall(r"(?:\bwords|\{\{ t)\.(\w+)", "\n".join(sources)))
    assert {"pause", "login"} <= used
    assert used - WORDS.keys() == set()


def test_ui_strings_are_translated() -> None:
    names = {"language", "form_yaml", "form_device_cpu", "form_device_gpu"}
    assert {key for key, (_, chinese) in WORDS.items() if not re.search("[一-鿿]", chinese)} == names


def test_every_built_in_metric_has_a_title() -> None:
    assert {name for name in BUILT_IN_METRICS if f"metric.{name}" not in WORDS} == set()


def test_the_page_and_the_cli_find_the_same_user_frames() -> None:
    assert re.search("USER_FRAME = /(.+)/g;", MODULES["history.js"])[1].replace("\\/", "/") == USER_FRAME.pattern


def test_a_noun_after_a_count_can_be_singular() -> None:
    """`fill` inflects "{count} step(s)"."""
    plural = re.compile(rf"\}} (?:(?:{MODIFIERS}) )?(?:{NOUNS}|faults|rungs|seeds)\b")
    always_several = {"token_days", "usage_last_days", "weights_same"}
    assert {key for key, (english, _) in WORDS.items() if plural.search(english)} == always_several


def test_no_string_names_the_stored_batch_fields() -> None:
    stored_name = re.compile(r"shard_batch|(?<![{\w])(?<!weight )(?<!optimizer )shards\b")
    texts = {key: " ".join(each) for key, each in (*WORDS.items(), *MESSAGES.items())}
    about_a_job_files_own_field = {"batch_not_shards_multiple", "batch_shards_conflict"}
    about_workers = {"elastic_few_workers", "scale_above_workers"}  # an elastic script has no global_batch_size
    found = {key for key, text in texts.items() if stored_name.search(text)}
    assert found == about_a_job_files_own_field | about_workers


def test_the_form_has_a_field_for_every_cross_field_error() -> None:
    codes = re.findall(r'\),\s+Reason\.of\("(\w+)"', inspect.getsource(model))
    table = re.search(r"CONFLICT_FIELDS = {(.*?)}", MODULES["validation.js"], re.DOTALL)[1]
    fields = dict(re.findall(r'(\w+): "([\w.]+)"', table))
    assert fields.keys() == {code for code in codes if "{field}" not in MESSAGES[code][0]}
    assert {name.partition(".")[0] for name in fields.values()} <= {*model.JobSpec.model_fields, *ALIASES}


def test_no_url_bypasses_the_sub_path() -> None:
    absolute = re.compile(r"""(?:href|src|action)\s?[:=]\s?["`](?:/|\$\{path)|fetch\((?!siteUrl)|location\.assign""")
    templates = {path.name: path.read_text(encoding="utf-8") for path in (WEB / "templates").iterdir()}
    assert [name for name, source in (MODULES | templates).items() if absolute.search(source)] == ["urls.js"]
