"""Compatibility cases for mindspore.dataset transforms: constructor arguments and inputs."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from mindspore import dtype as kinds
from mindspore.dataset import audio, text, transforms, vision

Array = np.ndarray[Any, Any]
Trial = tuple[Callable[[], Any], Callable[[], tuple[Any, ...]]]
"""Factories for an operation and for its call arguments."""


def picture() -> tuple[Array]:
    """Return a small noise image in HWC format."""
    return (np.random.default_rng(3).integers(0, 256, (24, 24, 3)).astype(np.uint8),)


def _pillow() -> tuple[Any]:
    return (vision.ToPIL()(picture()[0]),)


def _floats() -> tuple[Array]:
    return (picture()[0].astype(np.float32) / 255,)


def _boxed() -> tuple[Array, Array]:
    return picture()[0], np.array([[4, 4, 9, 9]], np.float32)


def _channels_first() -> tuple[Array]:
    return (np.ascontiguousarray(_floats()[0].transpose(2, 0, 1)),)


def _batch() -> tuple[Array, Array]:
    drawn = np.random.default_rng(4).integers(0, 256, (4, 24, 24, 3)).astype(np.uint8)
    return drawn, np.eye(4, dtype=np.float32)


def _jpeg() -> tuple[Array]:
    return (vision.encode_jpeg(picture()[0]),)


def wave() -> tuple[Array]:
    """A short noisy tone."""
    time = np.arange(2000) / 8000
    return ((0.5 * np.sin(2763 * time) + np.random.default_rng(5).normal(0, 0.05, 2000)).astype(np.float32)[None],)


def _spectrum() -> tuple[Array]:
    return (np.abs(np.random.default_rng(6).normal(size=(1, 201, 12))).astype(np.float32),)


def _complex() -> tuple[Array]:
    return (np.random.default_rng(6).normal(size=(1, 201, 12, 2)).astype(np.float32),)


def _sentence() -> tuple[str]:
    return ("Welcome to 北京 Mr. Smith",)


def _words() -> tuple[Array]:
    return (np.array(["a", "good", "day"]),)


def _numbers() -> tuple[Array]:
    return (np.array([3, 1, 2, 3], np.int32),)


SUBPOLICY = [[(vision.RandomRotation((45, 45)), 0.5), (vision.RandomVerticalFlip(0.5), 1.0)]]
EVERY_POLICY = [vision.RandomHorizontalFlip(0.5), vision.RandomVerticalFlip(0.5), vision.RandomRotation(30)]

VISION: dict[str, Trial] = {
    "AdjustBrightness": (lambda: vision.AdjustBrightness(1.5), picture),
    "AdjustContrast": (lambda: vision.AdjustContrast(1.5), picture),
    "AdjustGamma": (lambda: vision.AdjustGamma(0.5), picture),
    "AdjustHue": (lambda: vision.AdjustHue(0.2), picture),
    "AdjustSaturation": (lambda: vision.AdjustSaturation(1.5), picture),
    "AdjustSharpness": (lambda: vision.AdjustSharpness(1.5), picture),
    "Affine": (lambda: vision.Affine(15, [0.1, 0.1], 1.1, 5.0), picture),
    "AutoAugment": (vision.AutoAugment, picture),
    "AutoContrast": (vision.AutoContrast, picture),
    "BoundingBoxAugment": (lambda: vision.BoundingBoxAugment(vision.RandomRotation(90), 1.0), _boxed),
    "CenterCrop": (lambda: vision.CenterCrop(12), picture),
    "ConvertColor": (lambda: vision.ConvertColor(vision.ConvertMode.COLOR_RGB2GRAY), picture),
    "Crop": (lambda: vision.Crop((2, 2), 12), picture),
    "CutMixBatch": (lambda: vision.CutMixBatch(vision.ImageBatchFormat.NHWC), _batch),
    "CutOut": (lambda: vision.CutOut(6), picture),
    "Decode": (vision.Decode, _jpeg),
    "Equalize": (vision.Equalize, picture),
    "Erase": (lambda: vision.Erase(2, 2, 6, 6), picture),
    "FiveCrop": (lambda: vision.FiveCrop(12), _pillow),
    "GaussianBlur": (lambda: vision.GaussianBlur(3), picture),
    "Grayscale": (lambda: vision.Grayscale(3), _pillow),
    "HWC2CHW": (vision.HWC2CHW, picture),
    "HorizontalFlip": (vision.HorizontalFlip, picture),
    "HsvToRgb": (lambda: vision.HsvToRgb(is_hwc=True), _floats),
    "Invert": (vision.Invert, picture),
    "LinearTransformation": (lambda: vision.LinearTransformation(np.eye(1728), np.zeros(1728)), _channels_first),
    "MixUp": (lambda: vision.MixUp(4, 0.5), _batch),
    "MixUpBatch": (vision.MixUpBatch, _batch),
    "Normalize": (lambda: vision.Normalize([120.0] * 3, [60.0] * 3), picture),
    "NormalizePad": (lambda: vision.NormalizePad([120.0] * 3, [60.0] * 3), picture),
    "Pad": (lambda: vision.Pad(2), picture),
    "PadToSize": (lambda: vision.PadToSize(30), picture),
    "Perspective": (
        lambda: vision.Perspective([[0, 0], [23, 0], [23, 23], [0, 23]], [[1, 1], [22, 0], [23, 23], [0, 22]]),
        picture,
    ),
    "Posterize": (lambda: vision.Posterize(4), picture),
    "RandAugment": (vision.RandAugment, picture),
    "RandomAdjustSharpness": (lambda: vision.RandomAdjustSharpness(2.0, 0.5), picture),
    "RandomAffine": (lambda: vision.RandomAffine(15, (0.1, 0.1), (0.9, 1.1)), picture),
    "RandomAutoContrast": (lambda: vision.RandomAutoContrast(5.0), picture),
    "RandomColor": (vision.RandomColor, picture),
    "RandomColorAdjust": (lambda: vision.RandomColorAdjust(0.4, 0.4, 0.4, 0.1), picture),
    "RandomCrop": (lambda: vision.RandomCrop(24, 4), picture),
    "RandomCropDecodeResize": (lambda: vision.RandomCropDecodeResize(12), _jpeg),
    "RandomCropWithBBox": (lambda: vision.RandomCropWithBBox(20), _boxed),
    "RandomEqualize": (vision.RandomEqualize, picture),
    "RandomErasing": (vision.RandomErasing, _channels_first),
    "RandomGrayscale": (lambda: vision.RandomGrayscale(0.5), _pillow),
    "RandomHorizontalFlip": (vision.RandomHorizontalFlip, picture),
    "RandomHorizontalFlipWithBBox": (vision.RandomHorizontalFlipWithBBox, _boxed),
    "RandomInvert": (vision.RandomInvert, picture),
    "RandomLighting": (lambda: vision.RandomLighting(0.5), picture),
    "RandomPerspective": (vision.RandomPerspective, _pillow),
    "RandomPosterize": (lambda: vision.RandomPosterize((1, 8)), picture),
    "RandomResize": (lambda: vision.RandomResize(30), picture),
    "RandomResizeWithBBox": (lambda: vision.RandomResizeWithBBox(30), _boxed),
    "RandomResizedCrop": (lambda: vision.RandomResizedCrop(12), picture),
    "RandomResizedCropWithBBox": (lambda: vision.RandomResizedCropWithBBox(12), _boxed),
    "RandomRotation": (lambda: vision.RandomRotation(30), picture),
    "RandomSelectSubpolicy": (lambda: vision.RandomSelectSubpolicy(SUBPOLICY), picture),
    "RandomSharpness": (vision.RandomSharpness, picture),
    "RandomSolarize": (vision.RandomSolarize, picture),
    "RandomVerticalFlip": (vision.RandomVerticalFlip, picture),
    "RandomVerticalFlipWithBBox": (vision.RandomVerticalFlipWithBBox, _boxed),
    "Rescale": (lambda: vision.Rescale(1 / 255, 0.0), picture),
    "Resize": (lambda: vision.Resize(12), picture),
    "ResizeWithBBox": (lambda: vision.ResizeWithBBox(12), _boxed),
    "ResizedCrop": (lambda: vision.ResizedCrop(2, 2, 16, 16, 12), picture),
    "RgbToHsv": (lambda: vision.RgbToHsv(is_hwc=True), _floats),
    "Rotate": (lambda: vision.Rotate(30), picture),
    "SlicePatches": (lambda: vision.SlicePatches(2, 2), picture),
    "Solarize": (lambda: vision.Solarize((10, 200)), picture),
    "TenCrop": (lambda: vision.TenCrop(12), _pillow),
    "ToNumpy": (vision.ToNumpy, picture),
    "ToPIL": (vision.ToPIL, picture),
    "ToTensor": (vision.ToTensor, picture),
    "ToType": (lambda: vision.ToType(np.float32), picture),
    "TrivialAugmentWide": (vision.TrivialAugmentWide, picture),
    "UniformAugment": (lambda: vision.UniformAugment(EVERY_POLICY), picture),
    "VerticalFlip": (vision.VerticalFlip, picture),
}

COMMON: dict[str, Trial] = {
    "Compose": (lambda: transforms.Compose([vision.RandomCrop(24, 4), vision.RandomHorizontalFlip()]), picture),
    "Concatenate": (lambda: transforms.Concatenate(0, None, np.array([7], np.int32)), _numbers),
    "Duplicate": (transforms.Duplicate, _numbers),
    "Fill": (lambda: transforms.Fill(3), _numbers),
    "Mask": (lambda: transforms.Mask(transforms.Relational.GT, 1), _numbers),
    "OneHot": (lambda: transforms.OneHot(5), _numbers),
    "PadEnd": (lambda: transforms.PadEnd([6], 0), _numbers),
    "RandomApply": (lambda: transforms.RandomApply([vision.Invert()], 0.5), picture),
    "RandomChoice": (lambda: transforms.RandomChoice([vision.Invert(), vision.HorizontalFlip()]), picture),
    "RandomOrder": (lambda: transforms.RandomOrder([vision.Invert(), vision.Rotate(30), vision.Pad(2)]), picture),
    "Slice": (lambda: transforms.Slice(slice(0, 2)), _numbers),
    "TypeCast": (lambda: transforms.TypeCast(kinds.float32), _numbers),
    "Unique": (transforms.Unique, lambda: (_numbers()[0][None],)),
}

VOCABULARY = text.Vocab.from_list(["a", "good", "day", "[UNK]", "we", "##l"])

TEXT: dict[str, Trial] = {
    "AddToken": (lambda: text.AddToken("[CLS]"), _words),
    "BasicTokenizer": (text.BasicTokenizer, _sentence),
    "BertTokenizer": (lambda: text.BertTokenizer(VOCABULARY), _sentence),
    "CaseFold": (text.CaseFold, _sentence),
    "FilterWikipediaXML": (text.FilterWikipediaXML, _sentence),
    "Lookup": (lambda: text.Lookup(VOCABULARY, "[UNK]"), _words),
    "Ngram": (lambda: text.Ngram(2), _words),
    "NormalizeUTF8": (text.NormalizeUTF8, _sentence),
    "PythonTokenizer": (lambda: text.PythonTokenizer(lambda line: line.split()), lambda: (np.array(_sentence()[0]),)),
    "RegexReplace": (lambda: text.RegexReplace("Mr", "Dr"), _sentence),
    "RegexTokenizer": (lambda: text.RegexTokenizer(" "), _sentence),
    "SlidingWindow": (lambda: text.SlidingWindow(2), _numbers),
    "ToNumber": (lambda: text.ToNumber(kinds.int32), lambda: (np.array(["1", "2"]),)),
    "Truncate": (lambda: text.Truncate(2), _words),
    "TruncateSequencePair": (lambda: text.TruncateSequencePair(4), lambda: (*_words(), *_words())),
    "UnicodeCharTokenizer": (text.UnicodeCharTokenizer, _sentence),
    "UnicodeScriptTokenizer": (text.UnicodeScriptTokenizer, _sentence),
    "WhitespaceTokenizer": (text.WhitespaceTokenizer, _sentence),
    "WordpieceTokenizer": (lambda: text.WordpieceTokenizer(VOCABULARY), _words),
}

RATE = 8000
COEFFICIENTS = ([0.1, 0.2, 0.3], [0.1, 0.2, 0.3])

AUDIO: dict[str, Trial] = {
    name: (partial(getattr(audio, name), *given), wave)
    for name, given in {
        "AllpassBiquad": (RATE, 200.0),
        "BandBiquad": (RATE, 200.0),
        "BandpassBiquad": (RATE, 200.0),
        "BandrejectBiquad": (RATE, 200.0),
        "BassBiquad": (RATE, 10.0),
        "Biquad": (0.01, 0.02, 0.13, 1.0, 0.12, 0.3),
        "ComputeDeltas": (),
        "Contrast": (),
        "DBToAmplitude": (0.5, 0.5),
        "DCShift": (0.1, 0.05),
        "DeemphBiquad": (44100,),
        "DetectPitchFrequency": (RATE,),
        "Dither": (audio.DensityFunction.RPDF,),
        "EqualizerBiquad": (RATE, 1500, 5.5),
        "Fade": (100, 100),
        "Filtfilt": COEFFICIENTS,
        "Flanger": (44100,),
        "Gain": (2.0,),
        "HighpassBiquad": (RATE, 1500),
        "LFilter": COEFFICIENTS,
        "LowpassBiquad": (RATE, 1500),
        "MuLawEncoding": (),
        "Overdrive": (),
        "Phaser": (44100,),
        "PitchShift": (RATE, 12),
        "Resample": (RATE, 4000),
        "RiaaBiquad": (44100,),
        "SpectralCentroid": (RATE,),
        "Spectrogram": (),
        "TrebleBiquad": (RATE, 10.0),
        "Vad": (RATE,),
        "Vol": (0.5,),
        "MFCC": (RATE, 20),
        "LFCC": (RATE, 64, 20),
        "MelSpectrogram": (RATE,),
    }.items()
} | {
    "AmplitudeToDB": (audio.AmplitudeToDB, _spectrum),
    "Angle": (audio.Angle, _complex),
    "ComplexNorm": (audio.ComplexNorm, _complex),
    "FrequencyMasking": (lambda: audio.FrequencyMasking(iid_masks=True, freq_mask_param=40), _spectrum),
    "GriffinLim": (lambda: audio.GriffinLim(n_iter=2), _spectrum),
    "InverseMelScale": (lambda: audio.InverseMelScale(201, 20, RATE, max_iter=10), lambda: (_spectrum()[0][:, :20],)),
    "InverseSpectrogram": (audio.InverseSpectrogram, _complex),
    "Magphase": (audio.Magphase, _complex),
    "MaskAlongAxis": (lambda: audio.MaskAlongAxis(0, 3, 0.5, 1), _spectrum),
    "MaskAlongAxisIID": (lambda: audio.MaskAlongAxisIID(8, 0.5, 1), lambda: (_spectrum()[0][None],)),
    "MelScale": (lambda: audio.MelScale(20, RATE), _spectrum),
    "MuLawDecoding": (audio.MuLawDecoding, lambda: (np.arange(50, dtype=np.int32)[None],)),
    "PhaseVocoder": (lambda: audio.PhaseVocoder(1.3, np.linspace(0, 3, 201)[:, None].astype(np.float32)), _complex),
    "SlidingWindowCmn": (lambda: audio.SlidingWindowCmn(5, 2), _spectrum),
    "TimeMasking": (lambda: audio.TimeMasking(iid_masks=True, time_mask_param=5), _spectrum),
    "TimeStretch": (lambda: audio.TimeStretch(512, 201, 1.3), _complex),
}

TRANSFORMS = {"vision": VISION, "transforms": COMMON, "text": TEXT, "audio": AUDIO}
