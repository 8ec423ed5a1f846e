"""The gradients of TRL's GRPOTrainer on fixed completions. It runs in the PyTorch environment."""

import torch
import transformers
from safetensors.torch import load_file, save_file

from benchmarks.peers.torch_process import serve_calls
from benchmarks.peers.trl_trainers import create_grpo_trainer, run_trainer


class GradientSaver(transformers.TrainerCallback):
    """Loads the policy's weights before a step, and saves its gradients. Both have the names of Muster's export."""

    def __init__(self, model, weights, output):
        self.weights = load_file(weights)
        self.output = output
        self.trained = {
            name.removeprefix("base_model.model.").replace(".default", ""): each
            for name, each in model.named_parameters()
            if each.requires_grad
        }

    def on_step_begin(self, *args, **kwargs):
        for name, each in self.trained.items():
            each.data.copy_(self.weights[name])

    def on_pre_optimizer_step(self, *args, **kwargs):
        save_file({name: each.grad for name, each in self.trained.items() if each.grad is not None}, self.output)


def save_gradients(params, settings, completions, weights, output):
    """Run one step in which the sampler, and nothing else, is replaced."""
    trainer = create_grpo_trainer(params, settings)
    padding = trainer.processing_class.pad_token_id
    rows = torch.nn.utils.rnn.pad_sequence([*map(torch.tensor, completions)], True, padding)
    trainer.model.generate = lambda input_ids, **_: torch.cat([input_ids, rows], 1)
    trainer.add_callback(GradientSaver(trainer.model, weights, output))
    run_trainer(trainer)


if __name__ == "__main__":
    serve_calls(save_gradients)
