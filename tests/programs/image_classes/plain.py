"""Evaluates exported weights in plain MindSpore: `python plain.py WEIGHTS` prints the metrics as JSON."""

import json
import sys

import mindspore as ms
import program
from mindspore import amp, nn

ms.set_context(mode=ms.GRAPH_MODE)
ms.set_seed(0)
_, held_out = program.load_data("images")
network = program.create_network()
assert ms.load_param_into_net(network, ms.load_checkpoint(sys.argv[1], format="safetensors")) == ([], [])
network = amp.auto_mixed_precision(network.set_train(False), "auto", ms.float16)
batches = [(network(images).float(), labels) for images, labels in held_out.create_tuple_iterator(num_epochs=1)]
logits, labels = (ms.ops.cat(column) for column in zip(*batches, strict=True))
accuracy = (logits.asnumpy().argmax(1) == labels.asnumpy()).mean()
print(json.dumps({"eval_accuracy": accuracy, "eval_loss": float(nn.CrossEntropyLoss()(logits, labels))}))
