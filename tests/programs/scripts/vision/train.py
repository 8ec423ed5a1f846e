"""A vision model trained as in mindcv: arguments, a logger, its own callback with its own checkpoints."""

import logging
import os
import sys
import time

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from config import parse_args
from mindspore import nn
from mindspore.communication import get_group_size, get_rank, init
from mindspore.train import Callback, Model

logger = logging.getLogger("vision")


class StateMonitor(Callback):
    """Logs the loss, and saves on rank 0 after each epoch."""

    def __init__(self, args, network, optimizer, rank):
        super().__init__()
        self.args, self.network, self.optimizer, self.rank = args, network, optimizer, rank

    def on_train_step_end(self, run_context):
        cb_params = run_context.original_args()
        time.sleep(self.args.pause)
        batch = (cb_params.cur_step_num - 1) % cb_params.batch_num + 1
        loss = float(cb_params.net_outputs.asnumpy())
        logger.info(f"Epoch: [{cb_params.cur_epoch_num}/{self.args.epoch_size}], batch: [{batch}/{cb_params.batch_num}], "
                    f"loss: {loss:.6f}, lr: {self.args.lr:.6f}")

    def on_train_epoch_end(self, run_context):
        cb_params = run_context.original_args()
        if self.rank == 0:
            os.makedirs(self.args.ckpt_save_dir, exist_ok=True)
            name = f"{self.args.model}-{cb_params.cur_epoch_num}_{cb_params.batch_num}.ckpt"
            ms.save_checkpoint(self.network, os.path.join(self.args.ckpt_save_dir, name), async_save=True)
            ms.save_checkpoint(self.optimizer, os.path.join(self.args.ckpt_save_dir, f"optim_{self.args.model}.ckpt"))


def train(args):
    logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="[%(asctime)s] %(levelname)s - %(message)s")
    ms.set_context(mode=ms.GRAPH_MODE)
    rank, size = 0, 1
    if args.distribute:
        init()
        rank, size = get_rank(), get_group_size()
        ms.set_auto_parallel_context(device_num=size, parallel_mode="data_parallel", gradients_mean=True)
    ms.set_seed(42)
    random = np.random.RandomState(3)
    images = random.rand(192, 1, 8, 8).astype(np.float32)
    labels = images.reshape(192, -1)[:, :4].argmax(axis=1).astype(np.int32)
    data = ds.NumpySlicesDataset((images, labels), ["image", "label"], shuffle=True, num_shards=size, shard_id=rank)
    loader = data.batch(args.batch_size, drop_remainder=True)
    network = nn.SequentialCell(
        nn.Conv2d(1, 4, 3, has_bias=True), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Dense(256, 4)
    )
    steps = loader.get_dataset_size() * args.epoch_size
    rates = nn.cosine_decay_lr(0.0, args.lr, steps, loader.get_dataset_size(), args.epoch_size)
    optimizer = nn.Momentum(network.trainable_params(), rates, 0.9)
    trainer = Model(network, nn.CrossEntropyLoss(), optimizer)
    trainer.train(args.epoch_size, loader, callbacks=[StateMonitor(args, network, optimizer, rank)],
                  dataset_sink_mode=True)


if __name__ == "__main__":
    train(parse_args())
