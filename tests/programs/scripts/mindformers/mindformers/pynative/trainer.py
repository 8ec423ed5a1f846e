from types import SimpleNamespace

from mindspore import dataset, nn, set_seed

from mindformers.common import RANKS, State, point
from mindformers.pynative.callback import CheckpointCallback


class Trainer:
    def __init__(self, config):
        set_seed(1)
        self.config = config
        self.model = [nn.Dropout(p=0.1)]
        config.parallelism.data_parallel = RANKS
        if RANKS * config.training.local_batch_size > config.training.global_batch_size:
            raise ValueError("The batch is too small.")
        loader = config.train_dataset.dataloader
        samples = dataset.NumpySlicesDataset(list(range(loader.size)), ["id"], shuffle=loader.shuffle)
        self.train_dataset = samples.batch(config.training.global_batch_size)
        callbacks = [CheckpointCallback()]
        self.callback_handler = SimpleNamespace(callbacks=callbacks, add_callback=callbacks.append)

    def train(self):
        config = self.config
        data = self.train_dataset
        model = State()
        state = SimpleNamespace(global_step=0, max_steps=config.training.steps, epoch_step=data.get_dataset_size())
        state.global_step = model.load(config.checkpoint.load_path, not config.checkpoint.no_load_optim)
        data.set_init_step(state.global_step)

        def notify(event, **objects):
            for callback in self.callback_handler.callbacks:
                getattr(callback, event)(config, state, model=model, **objects)

        notify("on_train_begin")
        while state.global_step < state.max_steps:
            for (ids,) in data.create_tuple_iterator(num_epochs=state.max_steps // state.epoch_step, output_numpy=True):
                point(f"step-{state.global_step + 1}")
                model.update(ids.tolist())
                state.global_step += 1
                notify("on_step_end", loss=0.5)
                if state.global_step == state.max_steps:
                    break
        notify("on_train_end")
        model.write_result()
