"""The BERT and ResNet examples with tiny models, compared with transformers and timm (classifiers/generate.py)."""

import json
import runpy
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import ExifTags, Image
from safetensors.numpy import load_file

from service.settings import ROOT
from tests.numerics.training.test_export import open_checkpoint
from tests.support.ranks.runs import train
from tests.unit.workers.text.conftest import read_records
from workers.common.local_spec import LocalFailed, read_spec
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import write_files

pytestmark = pytest.mark.mindspore
EXAMPLES = ROOT / "examples"
FIXTURES = Path(__file__).parents[1] / "classifiers"


def fine_tune(name, scratch, params, ranks=1, **spec):
    params = read_spec(EXAMPLES / name)["params"] | {"model": str(FIXTURES / name), "learning_rate": 0.01} | params
    ended = train(EXAMPLES / name, ranks, scratch, params=params, epochs=3, **spec)
    write_files(scratch / "hf", encode_folder(*open_checkpoint(scratch), {}, "hf"))
    assert json.loads((scratch / "hf" / "muster.json").read_text())["weights_sha256"] == ended.result.weights_sha256
    return ended


@pytest.mark.sample(1)
@pytest.mark.parametrize(("name", "samples"), [("bert", 100), ("resnet", 30)])
def test_training_matches_the_reference(tmp_path, name, samples):
    ended = fine_tune(name, tmp_path, {"validation": 0, "flip": False}, shards=1, shard_batch=samples)
    exported = load_file(tmp_path / "hf" / "model.safetensors")
    expected = dict(np.load(FIXTURES / f"{name}.npz"))
    assert ended.reports[0].metrics["loss"] == pytest.approx(expected.pop("loss"), abs=1e-5)
    assert exported.keys() == expected.keys()
    # The gradient of a key bias is rounding noise, which AdamW amplifies.
    for key in (key for key in expected if not key.endswith(("key.bias", "num_batches_tracked"))):
        np.testing.assert_allclose(exported[key], expected[key], atol=1e-4, err_msg=key)


@pytest.mark.endurance
@pytest.mark.parametrize("name", ["bert", "resnet"])
def test_a_pipeline_gives_the_same_export_and_accuracy(tmp_path, name):
    one, two = (fine_tune(name, tmp_path / f"{ranks}", {}, ranks, layout={"stages": ranks}) for ranks in (1, 2))
    assert len({path.read_bytes() for path in tmp_path.glob("*/hf/model.safetensors")}) == 1
    assert one.reports[0].metrics["eval_accuracy"] == two.reports[0].metrics["eval_accuracy"]


@pytest.mark.endurance
def test_a_truncated_image_is_named_before_training(tmp_path):
    data = shutil.copytree(EXAMPLES / "resnet" / "shapes", tmp_path / "data")
    (data / "circle" / "cut.png").write_bytes((data / "circle" / "0.png").read_bytes()[:100])
    with pytest.raises(LocalFailed, match=r"program:build.*cannot decode .*cut\.png"):
        fine_tune("resnet", tmp_path / "run", {"data": str(data)})


@pytest.mark.parametrize(
    ("row", "problem"), [("b, ", "label is empty"), (",no", "text is empty"), ("b,Yes.", "also spelled 'yes'")]
)
def test_a_doubtful_record_is_refused_with_its_line(tmp_path, row, problem):
    (tmp_path / "data.csv").write_text(f"text,label\na,yes\n{row}\n")
    read_rows = runpy.run_path(str(EXAMPLES / "bert" / "program.py"))["read_rows"]
    with pytest.raises(ValueError, match=f"line 3.*{problem}"):
        list(read_rows(SimpleNamespace(records=read_records), [tmp_path / "data.csv"], ["text", "label"]))


def test_image_variants_decode_equally_and_stray_files_are_skipped(tmp_path):
    example = runpy.run_path(str(EXAMPLES / "resnet" / "program.py"))
    pixels = np.uint8([[0, 51, 102], [153, 204, 255]])
    for name in ("notes.txt", "猫/Thumbs.db", "猫/._L.png", "猫/.ipynb_checkpoints/a.png", "__MACOSX/猫/a.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("not an image")
    folder = tmp_path / "猫"
    image = Image.fromarray(pixels)
    exif = Image.Exif()
    for mode, suffix in (("L", "png"), ("RGBA", "PNG"), ("P", "gif"), ("CMYK", "tif")):
        image.convert(mode).save(folder / f"{mode}.{suffix}")
    exif[ExifTags.Base.Orientation] = 6
    Image.fromarray(np.rot90(pixels)).save(folder / "rotated.jpg", "PNG", exif=exif)
    Image.fromarray(pixels.astype(np.uint16) * 257).save(folder / "16 bits.png")
    Image.fromarray(np.dstack([0 * pixels, 255 - pixels])).save(folder / "transparent.png")
    files = example["list_images"](SimpleNamespace(log=print), tmp_path)
    assert [name for _, name in files] == ["猫"] * 7
    for path, _ in files:
        np.testing.assert_equal(np.asarray(example["open_image"](path)), np.dstack([pixels] * 3), path.name)
