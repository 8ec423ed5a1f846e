"""A language model trained as in mindformers: a task with a configuration, whose options are changed by arguments."""

import argparse
import os
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
import yaml
from mindspore import nn, ops
from mindspore.communication import get_group_size, get_rank, init
from mindspore.train import Callback, CheckpointConfig, Model, ModelCheckpoint


class Language(nn.Cell):
    """Predicts each next token, and returns the loss as models there do."""

    def __init__(self, vocab_size, seq_length, hidden_size):
        super().__init__()
        self.embedding = nn.Embedding(vocab_size, hidden_size)
        self.mixer = nn.Dense(hidden_size, hidden_size)
        self.norm = nn.LayerNorm((hidden_size,))
        self.head = nn.Dense(hidden_size, vocab_size)
        self.vocab_size = vocab_size

    def construct(self, input_ids):
        tokens, labels = input_ids[:, :-1], input_ids[:, 1:]
        hidden = self.embedding(tokens)
        hidden = self.norm(hidden + ops.gelu(self.mixer(hidden)))
        logits = self.head(hidden).reshape((-1, self.vocab_size))
        return ops.cross_entropy(logits, labels.reshape((-1,)).astype(ms.int32))


class MFLossMonitor(Callback):
    def __init__(self, epochs, pause):
        super().__init__()
        self.epochs, self.pause, self.began = epochs, pause, 0.0

    def on_train_step_begin(self, run_context):
        self.began = time.time()

    def on_train_step_end(self, run_context):
        cb_params = run_context.original_args()
        time.sleep(self.pause)
        loss, step = float(cb_params.net_outputs.asnumpy()), (cb_params.cur_step_num - 1) % cb_params.batch_num + 1
        print("{ Epoch:[%3d/%3d], step:[%5d/%5d], loss:[%5.3f/%5.3f], per_step_time: %dms"
              % (cb_params.cur_epoch_num, self.epochs, step, cb_params.batch_num, loss, loss, 1000 * (time.time() - self.began)))


def main(config):
    ms.set_context(mode=ms.GRAPH_MODE)
    init()
    ms.set_seed(config["seed"])
    runner, model = config["runner_config"], config["model"]
    random = np.random.RandomState(5)
    text = random.randint(0, 4, (160, model["seq_length"])).cumsum(axis=1) % model["vocab_size"]
    data = ds.NumpySlicesDataset({"input_ids": text.astype(np.int32)}, num_shards=get_group_size(), shard_id=get_rank())
    data = data.batch(runner["batch_size"], drop_remainder=True)
    network = Language(**model)
    decayed = [item for item in network.trainable_params() if "norm" not in item.name]
    others = [item for item in network.trainable_params() if "norm" in item.name]
    groups = [{"params": decayed, "weight_decay": 0.01}, {"params": others}]
    optimizer = nn.AdamWeightDecay(groups, **config["optimizer"])
    ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean=True)
    wrapper = nn.TrainOneStepCell(network, optimizer)
    saving = CheckpointConfig(config["callbacks"]["save_checkpoint_steps"], keep_checkpoint_max=2)
    folder = os.path.join(config["output_dir"], "checkpoint", f"rank_{get_rank()}")
    callbacks = [MFLossMonitor(runner["epochs"], config["callbacks"]["pause"]), ModelCheckpoint("tiny", folder, saving)]
    Model(wrapper).train(runner["epochs"], data, callbacks=callbacks, dataset_sink_mode=runner["sink_mode"])


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--config", required=True)
    parser.add_argument("--options", nargs="*", default=[])
    given = parser.parse_args()
    with open(given.config) as file:
        config = yaml.safe_load(file)
    for option in given.options:
        names, _, value = option.partition("=")
        *outer, name = names.split(".")
        part = config
        for each in outer:
            part = part[each]
        part[name] = yaml.safe_load(value)
    main(config)
