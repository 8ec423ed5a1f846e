"""`muster chat` and `muster generate`: text generation on this machine, from a job's checkpoint or a model."""

from pathlib import Path
from typing import Annotated

import typer

from api.cli.shell import command, err

Source = Annotated[
    str, typer.Argument(metavar="JOB", help="a job's id or name, or the folder or hub id of a model or an adapter")
]
Checkpoint = Annotated[
    str | None, typer.Option(help="a step, best or latest (default: best if the job has one, else latest)")
]
Base = Annotated[bool, typer.Option("--base", help="also show the base model's answer")]
System = Annotated[
    str | None, typer.Option(help="system message, or FILE.txt; replaces that of a prompt and of the training")
]
TemplateArguments = Annotated[
    str | None,
    typer.Option(help="arguments of the chat template as JSON; override those of a prompt and of the training"),
]
Think = Annotated[bool | None, typer.Option("--think/--no-think", help="set the chat template's enable_thinking")]
GenerationConfig = Annotated[
    bool,
    typer.Option("--generation-config", help="take the sampling defaults from the model's generation_config.json"),
]
MaxNewTokens = Annotated[int | None, typer.Option(min=1, help="maximum length of an answer, in tokens (default: 256)")]
Temperature = Annotated[float | None, typer.Option(help="sampling temperature (default: 0, which is greedy)")]
RepetitionPenalty = Annotated[
    float | None, typer.Option(help="above 1, tokens of the prompt and the answer become less likely (default: 1)")
]
TopK = Annotated[int | None, typer.Option(min=1, help="sample from this number of most likely tokens")]
TopP = Annotated[float | None, typer.Option(help="sample from the most likely tokens with this total probability")]
Seed = Annotated[int | None, typer.Option(min=0, help="random seed for sampling (default: 0)")]
Threads = Annotated[int, typer.Option(min=1, max=4, help="CPU threads")]
"""Further threads are faster only on idle cores."""


@command
def chat(
    source: Source,
    checkpoint: Checkpoint = None,
    base: Base = False,
    system: System = None,
    think: Think = None,
    chat_template_kwargs: TemplateArguments = None,
    generation_config: GenerationConfig = False,
    max_new_tokens: MaxNewTokens = None,
    temperature: Temperature = None,
    top_k: TopK = None,
    top_p: TopP = None,
    repetition_penalty: RepetitionPenalty = None,
    seed: Seed = None,
    threads: Threads = 1,
) -> None:
    """Chat with a fine-tuned model on this machine's CPU. Each line of input is a message."""
    from api.cli.full import completions  # deferred to keep CLI startup fast

    options = {"max_new_tokens": max_new_tokens, "temperature": temperature, "top_k": top_k, "top_p": top_p}
    options |= {"repetition_penalty": repetition_penalty, "seed": seed}
    given = completions.read_chat_flags(system, chat_template_kwargs)
    session = completions.open_session(
        source, checkpoint, base, threads, options, generation_config, thinks=think, given=given
    )
    completions.run_chat(session)


@command
def generate(
    source: Source,
    prompts: Annotated[
        Path, typer.Argument(help="text with one prompt per line, or a data file", exists=True, dir_okay=False)
    ],
    checkpoint: Checkpoint = None,
    base: Base = False,
    system: System = None,
    think: Think = None,
    chat_template_kwargs: TemplateArguments = None,
    raw: Annotated[bool, typer.Option("--raw", help="continue the prompts without a chat template")] = False,
    generation_config: GenerationConfig = False,
    max_new_tokens: MaxNewTokens = None,
    temperature: Temperature = None,
    top_k: TopK = None,
    top_p: TopP = None,
    repetition_penalty: RepetitionPenalty = None,
    seed: Seed = None,
    threads: Threads = 1,
    as_json: Annotated[bool, typer.Option("--json", help="print one line of JSON per answer")] = False,
) -> None:
    """Answer a file of prompts with a fine-tuned model on this machine's CPU."""
    from api.cli.full import completions  # deferred to keep CLI startup fast
    from workers.text.prompts import read_prompts

    options = {"max_new_tokens": max_new_tokens, "temperature": temperature, "top_k": top_k, "top_p": top_p}
    options |= {"repetition_penalty": repetition_penalty, "seed": seed}
    if not prompts.is_file():
        raise ValueError(f"PROMPTS is {prompts}, which is not a regular file; save the prompts to a file")
    records = read_prompts(prompts)
    given = completions.read_chat_flags(system, chat_template_kwargs)
    session = completions.open_session(
        source, checkpoint, base, threads, options, generation_config, thinks=think, given=given, is_raw=raw
    )
    if session.chat_tokenizer.is_raw and not raw:
        err.print("the model has no chat template, so it continues the prompts as plain text")
    completions.print_completions(session, records, as_json)
