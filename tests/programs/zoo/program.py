"""Unmodified networks of MindCV and MindONE with random weights and samples. `params.model` selects one."""

import numpy as np
from mindspore import nn

VOCABULARY = 211
SIZES = {"vocab_size": VOCABULARY, "hidden_size": 48, "intermediate_size": 80, "num_hidden_layers": 2, "num_attention_heads": 4}


class Logits(nn.Cell):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def construct(self, ids):
        return self.model(input_ids=ids, return_dict=False)[0].swapaxes(1, 2)


class Denoiser(nn.Cell):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def construct(self, images, timesteps):
        return self.model(images, timesteps, return_dict=False)[0]


def create_transformer(name, rng):
    import transformers
    from mindone import transformers as models

    model = getattr(models, name)
    config = getattr(transformers, model.config_class.__name__)(**SIZES, use_cache=False, attn_implementation="eager")
    return Logits(model(config)), nn.CrossEntropyLoss(), tuple(rng.integers(1, VOCABULARY, (2, 8, 37), np.int32))


def create_unet(rng):
    from mindone.diffusers import UNet2DModel

    blocks = {"down_block_types": ("DownBlock2D", "AttnDownBlock2D"), "up_block_types": ("AttnUpBlock2D", "UpBlock2D")}
    model = UNet2DModel(16, block_out_channels=(32, 64), layers_per_block=1, dropout=0.1, **blocks)
    images, noise = rng.standard_normal((2, 8, 3, 16, 16), np.float32)
    return Denoiser(model), nn.MSELoss(), (images, rng.integers(0, 1000, 8, np.int32), noise)


def create_classifier(name, rng):
    import mindcv

    dataset = rng.standard_normal((8, 3, 64, 64), np.float32), rng.integers(0, 10, 8, np.int32)
    if name == "PyramidVisionTransformerV2":  # smaller than the named variants
        sizes = {"embed_dims": [8, 16, 16, 16], "num_heads": [1, 2, 2, 2], "depths": [1, 1, 1, 1]}
        return mindcv.models.pvtv2.PyramidVisionTransformerV2(64, num_classes=10, **sizes), nn.CrossEntropyLoss(), dataset
    return mindcv.create_model(name, num_classes=10), nn.CrossEntropyLoss(), dataset


def build(ctx):
    (library, name), rng = ctx.params["model"].split("."), np.random.default_rng(0)
    if library == "mindcv":
        network, loss, dataset = create_classifier(name, rng)
    else:
        network, loss, dataset = create_unet(rng) if name == "UNet2DModel" else create_transformer(name, rng)
    return ctx.Program(network=network, loss=loss, optimizer=lambda parameters: nn.Adam(parameters, 1e-3), dataset=dataset)
