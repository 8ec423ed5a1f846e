from mindformers.common import save_iteration


class TrainerCallback:
    def on_train_begin(self, args, state, **objects):
        pass

    def on_step_end(self, args, state, **objects):
        pass

    def on_train_end(self, args, state, **objects):
        pass


class CheckpointCallback(TrainerCallback):
    async_save_manager = None
    saved_step = 0

    def on_step_end(self, args, state, **objects):
        if state.global_step % args.checkpoint.save_interleaved_steps == 0:
            self.on_train_end(args, state, **objects)

    def on_train_end(self, args, state, **objects):
        if self.saved_step != state.global_step:
            save_iteration(args.checkpoint.save_path, state.global_step, objects["model"], self.saved_step)
            self.saved_step = state.global_step
