"""The fine-tuning recipe on given completions, with plain SGD, so that its last update reveals the gradient."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
from mindspore import nn

from workers.data.rollouts import Completion
from workers.recipes.finetune import training
from workers.rollouts import runner
from workers.rollouts.decoding import DecodedBatch


def build(ctx):
    completions = json.loads(Path(ctx.params.pop("completions")).read_text())
    rates = ctx.params.pop("rates")

    def decode_batch(rollouts, prompts, seeds, sample_next):
        found = []
        for row, (_, _, position) in enumerate(seeds):
            tokens = np.array(completions[position], np.int32)
            is_truncated = tokens[-1] not in rollouts.text.stop_tokens
            prompt = prompts[row // rollouts.group_size]
            found.append(Completion(prompt, tokens, np.zeros(len(tokens), np.float32), is_truncated))
        return DecodedBatch(found, 0.0)

    runner.decode_batch = decode_batch
    return replace(training.build(ctx), optimizer=lambda weights: nn.SGD(weights, rates), clip_norm=None)
