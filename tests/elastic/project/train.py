"""An ordinary MindSpore training script, which imports nothing of Muster. Its options select the patterns."""

import argparse
import json
import logging
import os
from pathlib import Path

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from callbacks import Recording, create_callbacks, log
from cells import CELLS, NETWORKS
from mindspore import nn
from mindspore.communication import get_group_size, get_rank, init

parser = argparse.ArgumentParser()
parser.add_argument("--mode", default="graph")
parser.add_argument("--cell", default="")
parser.add_argument("--network", default="plain")
parser.add_argument("--reduce", default="mean", choices=["mean", "sum", "none"])
parser.add_argument("--parallel-mode", default="data_parallel")
parser.add_argument("--amp-level", default="O0")
parser.add_argument("--loss-scale", type=float, default=1.0)
parser.add_argument("--weight-decay", type=float, default=0.05)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--initial-epoch", type=int, default=0)
parser.add_argument("--batch-size", type=int, default=4)
parser.add_argument("--shuffle", action="store_true")
parser.add_argument("--sink-size", type=int, default=-1)
parser.add_argument("--device", default="CPU")
parser.add_argument("--callbacks", nargs="*", default=[])
parser.add_argument("--fit", action="store_true")
parser.add_argument("--marker")
parser.add_argument("--out")
args = parser.parse_args()

ms.set_context(mode=ms.GRAPH_MODE if args.mode == "graph" else ms.PYNATIVE_MODE, device_target=args.device)
ms.set_seed(3)
workers = 1
worker = 0
if int(os.environ.get("RANK_SIZE", "1")) > 1 and args.reduce != "none":
    init("hccl" if args.device == "Ascend" else None)
    workers = get_group_size()
    worker = get_rank()
    ms.set_auto_parallel_context(parallel_mode=args.parallel_mode, gradients_mean=args.reduce == "mean")

rng = np.random.default_rng(0)
features = rng.normal(size=(20 * workers, 6)).astype(np.float32)
labels = (features[:, 0] > features[:, 1]).astype(np.int32) + (features[:, 2] > 0)
shard = {"num_shards": workers, "shard_id": worker} if workers > 1 else {}
data = ds.NumpySlicesDataset((features, labels), ["x", "y"], shuffle=args.shuffle, **shard).batch(args.batch_size)

network = NETWORKS[args.network]()
steps = args.epochs * max(data.get_dataset_size(), args.sink_size)
rates = [0.05 * workers * min(1.0, step / 3) for step in range(steps)]
matrices = [item for item in network.trainable_params() if item.ndim > 1]
others = [item for item in network.trainable_params() if item.ndim == 1]
groups = [{"params": others, "lr": 0.02}, {"params": matrices, "weight_decay": args.weight_decay}]
optimizer = nn.Momentum(groups, rates, 0.9, loss_scale=args.loss_scale)
loss = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")
if args.cell:
    trained = CELLS[args.cell](network, loss, optimizer)
    model = ms.Model(trained)
else:
    trained = network
    metrics = {"accuracy": ms.train.Accuracy(), "loss": ms.train.Loss()}
    manager = ms.FixedLossScaleManager(args.loss_scale, drop_overflow_update=False)
    model = ms.Model(network, loss, optimizer, metrics, amp_level=args.amp_level, loss_scale_manager=manager)
validation = ds.NumpySlicesDataset((features[:12], labels[:12]), ["x", "y"], shuffle=False).batch(4)
log.addHandler(logging.StreamHandler(Path("train.log").open("w")))  # noqa: SIM115
log.setLevel(logging.INFO)
recording = Recording()
callbacks = create_callbacks(globals())
options = {"dataset_sink_mode": True, "sink_size": args.sink_size, "initial_epoch": args.initial_epoch}
if args.fit:
    model.fit(args.epochs, data, validation, 2, callbacks, **options)
else:
    model.train(args.epochs, data, callbacks, **options)

if args.callbacks:
    kept = [item.path.name for item in callbacks if getattr(item, "path", None) and item.path.exists()]
    with Path("seen.json").open("a") as file:
        json.dump({"calls": recording.calls, "losses": recording.losses, "kept": kept}, file)

if args.out and worker == 0:
    Path(args.out).write_text(json.dumps({item.name: item.asnumpy().tolist() for item in trained.get_parameters()}))
