"""The graph trainer. CPUs have no sink mode, so each step is an epoch of one unused batch."""

from pathlib import Path

import mindspore as ms

from mindformers.common import RANK, RANKS, State, barrier, point, replace_json, save_iteration, save_legacy
from mindformers.config import Config


class MFTrainOneStepCell(ms.nn.Cell):
    def __init__(self, state, position, batch, dropout):
        super().__init__()
        self.dropout = ms.nn.Dropout(p=dropout)
        self.weight = ms.Parameter(ms.Tensor([0], ms.int32), name="weight")
        self.state = state
        self.samples = iter(range(position * batch, 10**6))
        self.batch = batch

    def construct(self, _):
        self.state.update([next(self.samples) for _ in range(self.batch)])
        self.weight.set_data(ms.Tensor([self.state.weight], ms.int32))
        return ms.Tensor(0.5)


class MFLossMonitor(ms.Callback):
    loss_list = (0.5,)


class CheckpointMonitor(ms.Callback):
    def __init__(self, config, state):
        self.config = config
        self.state = state
        self.saved_step = 0
        self.last_step_num_in_epoch = 1

    def on_train_step_begin(self, context):
        point(f"step-{context.original_args().cur_epoch_num}")

    def on_train_step_end(self, context):
        if context.original_args().cur_step_num % self.config.checkpoint.save_interleaved_steps == 0:
            self.on_train_end(context)

    def on_train_end(self, context):
        step = context.original_args().cur_epoch_num
        if step == self.saved_step:
            return
        checkpoint = self.config.checkpoint
        if self.config.use_legacy_format:
            self.last_epoch_num = step
            self.last_ckpoint_file = save_legacy(checkpoint.save_path, step, self.state, self.saved_step)
            if not checkpoint.async_save:
                self.record_last_ckpt_to_json(step, 1, self.last_ckpoint_file)
            if RANK < RANKS - 1:
                barrier()
            barrier()
        else:
            save_iteration(checkpoint.save_path, step, self.state, self.saved_step)
        self.saved_step = step

    def record_last_ckpt_to_json(self, epoch, step, file):
        path = Path(self.config.checkpoint.save_path, f"rank_{RANK}", "meta.json")
        replace_json(path, {"last_epoch": epoch, "last_step": step, "last_ckpt_file": file})


def train(config):
    runner = config.runner_config
    assert config.parallel_config.data_parallel == config.parallel.dataset_strategy[0][0] == RANKS
    if config.resume_training is True and Path(config.load_checkpoint).is_dir():
        config.resume_training = any(Path(config.load_checkpoint).iterdir())
        config.load_checkpoint = config.load_checkpoint if config.resume_training else ""
    if config.checkpoint:
        config.use_legacy_format = False
    converted = {"load_path": config.load_checkpoint, "no_load_optim": not config.resume_training}
    defaults = {"save_path": f"{config.output_dir}/checkpoint", "save_interleaved_steps": 3}
    defaults["async_save"] = config.callbacks[0].async_save
    config.checkpoint = Config(converted | defaults | (config.checkpoint or {}))
    path = Path(config.checkpoint.load_path)
    if isinstance(config.resume_training, str):
        path = path / f"rank_{RANK}" / config.resume_training
    elif config.resume_training and config.use_legacy_format:
        path = path / "hyper_param.safetensors"
    state = State()
    runner.initial_step = state.load(path, not config.checkpoint.no_load_optim) if config.checkpoint.load_path else 0
    runner.global_batch_size = runner.batch_size * runner.gradient_accumulation_steps * RANKS
    config.data_size = 10
    position = 0 if config.ignore_data_skip else config.data_skip_steps or runner.initial_step
    data = ms.dataset.NumpySlicesDataset([0], ["unused"])
    data.set_init_step(position)
    model = ms.Model(MFTrainOneStepCell(state, position, runner.global_batch_size, config.hidden_dropout or 0.0))
    callbacks = [MFLossMonitor(), CheckpointMonitor(config, state)]
    model.train(config.data_size, data, callbacks=callbacks, sink_size=1, initial_epoch=runner.initial_step)
    state.write_result()
