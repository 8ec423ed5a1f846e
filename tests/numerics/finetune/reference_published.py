"""Training, tokenization and generation with transformers and peft. It runs in the PyTorch environment."""

import json
from pathlib import Path

import numpy as np
import torch
from transformers import AutoTokenizer, PreTrainedTokenizerFast, get_cosine_schedule_with_warmup

from benchmarks.peers.finetune_reference import create_adamw, load_model
from benchmarks.peers.torch_process import serve_calls


def create_optimizer(model, params, steps):
    """Return AdamW and its cosine schedule."""
    optimizer = create_adamw(model, params)
    return optimizer, get_cosine_schedule_with_warmup(optimizer, params["warmup"], steps)


def train_model(params, path):
    """Return the losses of saved batches. transformers derives the document boundaries from the positions."""
    model = load_model(params["model"], params["lora"]).train()
    batches = torch.from_numpy(np.load(path)).long()
    optimizer, schedule = create_optimizer(model, params, len(batches))
    losses = []
    for batch in batches:
        ids, positions, labels = batch.transpose(0, 1).contiguous()
        loss = model(input_ids=ids, position_ids=positions, labels=labels, shift_labels=labels, use_cache=False).loss
        loss.backward()
        losses.append(loss.item())
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return losses


def generate_completions(folder, prompts, max_tokens):
    """Return the greedy answer to each prompt."""
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
    chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    outputs = load_model(folder).generate(**inputs, max_new_tokens=max_tokens, do_sample=False)
    return tokenizer.batch_decode(outputs[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)


def encode_chat(tokenizer, messages):
    """Return the token ids and the unshifted labels.

    Muster aligns character spans. This counts the tokens of each prefix, which needs a prefix-stable template.
    """
    ids = tokenizer.apply_chat_template(messages)["input_ids"]
    labels = [-100] * len(ids)
    for index, message in enumerate(messages):
        if message["role"] == "assistant":
            prompt = tokenizer.apply_chat_template(messages[:index], add_generation_prompt=True)["input_ids"]
            # Leading whitespace of an answer may merge with the prompt's last token.
            start = next((place for place, token in enumerate(prompt) if token != ids[place]), len(prompt))
            end = ids.index(tokenizer.eos_token_id, start) + 1
            labels[start:end] = ids[start:end]
    return ids, labels


def encode_chats(folder, path):
    """Encode a JSON Lines file. AutoTokenizer would replace the pre-tokenizer in SmolLM2's tokenizer.json."""
    tokenizer = PreTrainedTokenizerFast.from_pretrained(folder)
    return [encode_chat(tokenizer, json.loads(line)["messages"]) for line in Path(path).read_text().splitlines()]


if __name__ == "__main__":
    serve_calls(train_model, generate_completions, encode_chats)
