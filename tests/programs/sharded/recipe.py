"""The fine-tuning recipe, with limits under which the weights of a tiny model count as large."""

from workers.compute.engine import accumulation, weight_exchange
from workers.numerics import weight_sharding
from workers.recipes.finetune import training


def build(ctx):
    weight_sharding.MAX_REPLICATED_BYTES = 128
    weight_exchange.DEVICE_STAGING_BYTES = 2048
    weight_exchange.MAX_JOINED_ELEMENTS = 1100
    accumulation.MAX_JOINED_ELEMENTS = 1100
    return training.build(ctx)
