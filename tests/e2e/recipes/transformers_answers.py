"""Prints the greedy answers that transformers gives with an exported model, and with an exported adapter through peft.

Usage, with PyTorch's interpreter: transformers_answers.py MODEL ADAPTER MAX_NEW_TOKENS PROMPT...
"""

import gc
import json
import sys

import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM, AutoTokenizer


def generate_answers(model, folder, prompts, max_new_tokens):
    """Answer each prompt with the folder's own tokenizer and chat template."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    answers = []
    for prompt in prompts:
        chat = [{"role": "user", "content": prompt}]
        inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(
            **inputs, max_new_tokens=max_new_tokens, do_sample=False, eos_token_id=tokenizer.eos_token_id
        )
        text = tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        answers.append(text.rstrip("\N{REPLACEMENT CHARACTER}"))  # Muster omits an incomplete character at the end
    return answers


def compare_logits(model, adapted):
    """Return the largest difference between two models' logits on a sequence of all tokens."""
    tokens = torch.arange(model.config.vocab_size)[None]
    return (model(input_ids=tokens).logits - adapted(input_ids=tokens).logits).abs().max().item()


def main():
    gc.freeze()  # collections, also those at exit, would traverse every imported object
    model_folder, adapter_folder, limit, *prompts = sys.argv[1:]
    torch.set_num_threads(1)
    model, problems = AutoModelForCausalLM.from_pretrained(model_folder, output_loading_info=True)
    adapted = AutoPeftModelForCausalLM.from_pretrained(adapter_folder)
    result = {
        "bad_keys": [str(key) for keys in problems.values() for key in keys],
        "logits_error": compare_logits(model, adapted),
        "hf": generate_answers(model, model_folder, prompts, int(limit)),
        "peft": generate_answers(adapted, adapter_folder, prompts, int(limit)),
    }
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    main()
