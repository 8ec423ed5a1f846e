"""The user-facing program API: `build(ctx)` receives a Context and returns a Program.

The context exposes neither rank nor world size, because code that depended on them would not be bitwise reproducible
across rescaling.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

# Relative imports resolve in editors both in a checkout and in the installed package.
from .asset import Asset
from .common.errors import ProgramError
from .common.messages.reason import Reason
from .kernels.series import compute_cos
from .numerics.averaging import check_decay
from .numerics.policies.lr_schedule import Schedule
from .rank_hooks import RankHooks
from .weights.huggingface.declaration import HuggingFace

if TYPE_CHECKING:
    from .weights.pretrained.hub import PretrainedModel

BufferKind = Literal["mean", "sum", "max"]
Files = str | Path | Sequence[str | Path]
METRIC_NAME_CHARACTERS = 100
"""Maximum length of a metric name."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """An evaluation dataset and its metrics.

    `sums(outputs, *labels)` is compiled with the network in evaluation mode and returns one scalar sum over the batch
    per name. Each reported metric is the total divided by the number of samples.

    Without `names` and `sums`, the only metric is the program's loss: its total sum divided by its total weight.

    `collate(items)` forms the evaluation's batches. It defaults to the program's `collate`, which is kept from mixing
    samples at random.

    `metrics` are computed on the host over the whole dataset, in addition. Each is an object with `clear`, `update` and
    `eval`, as `Model` takes, or a function of all outputs and labels as NumPy arrays. It gives a scalar, an array with
    one value per class, or a dict of scalars. With `names=()`, the loss is not evaluated.
    """

    dataset: Any
    names: tuple[str, ...] = ("loss",)
    sums: Callable[..., Any] | None = None
    collate: Callable[[Sequence[Any]], tuple[Any, ...]] | None = None
    metrics: Mapping[str, Any] | None = None

    def __post_init__(self) -> None:
        """Validate the names and metrics. A missing comma turns a one-element tuple into a string."""
        if isinstance(self.names, str):  # type: ignore[unreachable]
            raise ProgramError(Reason.of("refused_names", names=repr(self.names), wanted=repr((self.names,))))
        has_only_metrics = self.metrics and not self.names
        if self.sums is None and tuple(self.names) != ("loss",) and not has_only_metrics:
            raise ProgramError(Reason.of("evaluation_no_sums", names=repr(self.names)))
        for name in self.names:
            refuse_name(name)
        if self.metrics is not None:
            _check_metrics(self.metrics, () if self.sums is None else self.names)


@dataclass(frozen=True, slots=True)
class Program:
    """The model, optimizer, loss and data of a training job.

    - `optimizer(parameters)` receives the trainable parameters. Any that it omits stay frozen.
    - `loss(outputs, labels)` returns the micro-batch mean or a (sum, weight) pair. The mean may be the first value of a
      tuple, or the "loss" of a dict, whose other scalars become metrics. A loss cell's parameters are trained too.
      Without `loss`, the network must return the loss.
    - `dataset` is a set of columns (arrays, tensors, lists, tables, or a dict of them), a mindspore.dataset, or any
      object with `__len__` and `__getitem__`.
    - `transform(item, rng)` processes one sample, and `collate(items)` one micro-batch.
    - `drop_remainder` drops the last incomplete micro-batch of each epoch. Evaluations still use all samples.
    - `prefetch` lets a forked process read the next micro-batches during the step, if reading is slow.
    - `on_gradients(gradients)` transforms the all-reduced gradients inside the optimizer's graph, in parameter order.
    - `clip_norm` clips gradients by their global norm.
    - `count_tokens(*columns)` counts the tokens in one micro-batch's NumPy columns, for the throughput metrics.
    - `flops_per_token` is the floating-point operations of one token's forward and backward passes, without
      recomputation. With it, a job on accelerators reports its model FLOPs utilization, `mfu`.
    - `buffers` gives the reduction for each non-trainable parameter that the forward pass modifies. Batch normalization
      statistics are declared automatically. A function in place of a reduction takes the sum of the micro-batches'
      changes as a NumPy array, and returns the change to apply instead.
    - `weights` gives the network's initial weights: a safetensors or .ckpt file, a shard index, a folder, or a list of
      these. Every parameter must be in them, except those that match a pattern in `new_parameters`, such as "*.lora_*".
    - `largest_sample` is the index of the sample that needs the most memory, if `collate` pads to several lengths. In
      blocks and eager mode, the memory estimate then covers it.
    - `export` enables exports as a Hugging Face model folder.
    - `ema_decay` keeps an exponential moving average of the weights, which evaluations and exports use. It is a number
      in [0, 1), or a function that returns one for the number of applied updates, counted from 1.
    """

    network: Any
    optimizer: Callable[[Sequence[Any]], Any]
    dataset: Any
    loss: Callable[..., Any] | None = None
    collate: Callable[[Sequence[Any]], tuple[Any, ...]] | None = None
    transform: Callable[[Any, np.random.Generator], Any] | None = None
    on_gradients: Callable[[tuple[Any, ...]], tuple[Any, ...]] | None = None
    buffers: Mapping[str, BufferKind | Callable[[Any], Any]] = field(default_factory=dict)
    extra_state: Sequence[Any] = ()
    evaluate: Evaluation | None = None
    drop_remainder: bool = False
    clip_norm: float | None = None
    weights: str | Path | Sequence[str | Path] | None = None
    new_parameters: Sequence[str] = ()
    count_tokens: Callable[..., int] | None = None
    export: HuggingFace | None = None
    prefetch: bool = True
    largest_sample: int | None = None
    flops_per_token: float | None = None
    ema_decay: float | Callable[[int], float] | None = None

    def __post_init__(self) -> None:
        """Reject an invalid `ema_decay`, and a non-positive `clip_norm` or `flops_per_token`."""
        check_decay(self.ema_decay)
        if self.clip_norm is not None and not self.clip_norm > 0:
            raise ProgramError(Reason.of("refused_clip", limit=self.clip_norm))
        flops = self.flops_per_token
        is_positive = isinstance(flops, int | float | np.number) and 0 < flops < np.inf
        if flops is not None and not is_positive:
            raise ProgramError(Reason.of("refused_flops", flops=repr(flops)))


class Context:
    """The argument of `build`: job settings, assets, tensor parallelism helpers, metrics and logging."""

    Program = Program
    Evaluation = Evaluation
    HuggingFace = HuggingFace

    def __init__(
        self, seed: int, params: Mapping[str, Any], code: Path, hooks: RankHooks | None = None, batch: int = 1
    ) -> None:
        self.seed = seed
        self.batch = batch
        """The global batch size: shards × shard_batch."""
        self.params = dict(params)
        self._code = code
        self._hooks = hooks or RankHooks()

    @property
    def steps(self) -> int:
        """The job's total number of steps, for example for a learning rate schedule.

        If the job specifies epochs, this depends on the dataset. It then raises ProgramError in `build` and is
        available in the optimizer factory.
        """
        if self._hooks.steps is None:
            raise ProgramError(Reason.of("refused_steps"))
        return self._hooks.steps

    @property
    def compute_dtype(self) -> Any:
        """The MindSpore type that `precision.compute` selects."""
        return self._hooks.operators.dtype

    def rate(self, base: float, per_batch: int = 256, warmup: int = 0) -> list[float]:
        """Return per-step learning rates with linear batch size scaling and `warmup` steps of linear warmup.

        The peak rate is `base` × global batch size / `per_batch`. It does not depend on the number of ranks.
        """
        if per_batch < 1 or warmup < 0:
            raise ProgramError(Reason.of("refused_rate", batch=per_batch, warmup=warmup))
        peak = base * self.batch / per_batch
        return [peak * min(1.0, (step + 1) / max(1, warmup)) for step in range(self.steps)]

    def lr_schedule(  # noqa: PLR0913 - keyword-only options
        self,
        peak: float,
        warmup: float = 0,
        decay: str = "cosine",
        floor: float = 0.0,
        *,
        cooldown: float = 0,
        decay_steps: int | None = None,
        steps: int | None = None,
        cooldown_floor: float | None = None,
    ) -> list[float]:
        """Return per-step learning rates that rise linearly from 0 to `peak` and then decay towards `floor`.

        `warmup` is a number of steps, or a fraction of `steps` if below 1. `decay` is cosine, linear, constant or
        wsd (warmup-stable-decay), which rises from `floor` and stays at `peak` until the cooldown.

        `cooldown` is a number or fraction of last steps, in which the rate falls along a half cosine from its current
        value to `floor`, or to `cooldown_floor` if that is given. `decay_steps` is the step at which a cosine or linear
        decay ends, if that is not the last. `steps` is the length of the schedule, if that is not the job's.
        """
        length = self.steps if steps is None else steps
        schedule = Schedule(length, peak, warmup, decay, floor, cooldown, decay_steps, cooldown_floor)
        if self._hooks.is_cpu_independent:
            schedule = replace(schedule, cos=compute_cos)
        notes = schedule.list_notes(min(length, self.steps))  # skipped steps may account for a shorter schedule
        self._hooks.notes += [note for note in notes if note not in self._hooks.notes]
        return [schedule.compute_rate(step) for step in range(self.steps)]

    def AdamW(  # noqa: N802 - it makes an optimizer, as MindSpore's classes do
        self,
        parameters: Sequence[Any],
        learning_rate: Any = 1e-3,
        betas: Sequence[float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: Any = 0.01,
    ) -> Any:
        """Return an `nn.Optimizer` with the semantics and defaults of `torch.optim.AdamW`, for float32 parameters.

        Unlike `nn.AdamWeightDecay`, it corrects the bias of both moments and decays every parameter. Parameter groups
        (`lr`, `weight_decay`) and schedules work as in MindSpore's optimizers.
        """
        return self._hooks.make_adamw(parameters, learning_rate, betas, eps, weight_decay)

    def Sum(self, parts: Sequence[Any]) -> Any:  # noqa: N802 - it makes a cell, as MindSpore's classes do
        """Return a tensor-parallel cell that passes its input to every cell in `parts` and sums their outputs.

        The partitions are distributed over `layout.tensor` ranks. The result is bitwise identical for any degree.
        """
        return self._hooks.make_sum(parts)

    def GroupedLinear(self, weights: Sequence[Any]) -> Any:  # noqa: N802
        """Return a cell that projects each group of rows with its own weight of shape (outputs, inputs), as experts do.

        It takes a matrix and a list with the size of each consecutive group. Any further rows give zeros, and the
        result is float32. With an int64 tensor of sizes, an NPU neither reads nor checks them on the host, and the
        result has the type of its matmuls. `covers_all=True` then states that there are no further rows to clear.
        """
        return self._hooks.make_grouped_linear(weights)

    def eager(self, cell: Any) -> Any:
        """Keep a cell and its children uncompiled and within one block, and return it. Graph mode is not affected.

        Use it where shapes depend on the data, as in a mixture of experts. The rest of its block is still compiled.
        """
        for _, each in cell.cells_and_names():
            each.muster_eager = True
        return cell

    def slice(self, cell: Any, parts: int) -> Any:
        """Mark an existing cell for automatic tensor parallelism with `parts` partitions, and return it.

        Each `nn.Dense` and `nn.Embedding` whose full weight is not needed elsewhere is partitioned. Weight values are
        preserved.
        """
        if parts < 1:
            raise ProgramError(Reason.of("refused_no_parts", parts=parts))
        self._hooks.marked.append((cell, parts))
        return cell

    def vocab_table(self, vocab_size: int, width: int, parts: int, init: Any = "normal") -> list[Any]:
        """Return a (vocab_size, width) table as `parts` parameters, each a range of rows initialized by `init`."""
        return list(self._hooks.vocabulary.create_tables(vocab_size, width, parts, init))

    def VocabEmbedding(self, table: Sequence[Any], padding_idx: int | None = None) -> Any:  # noqa: N802
        """Return a vocabulary-parallel cell that looks ids up in a `vocab_table`.

        Lookups of `padding_idx` do not contribute to the gradient.
        """
        return self._hooks.vocabulary.VocabEmbedding(self.Sum, table, padding_idx, self._hooks.operators)

    def VocabCrossEntropy(  # noqa: N802
        self,
        table: Sequence[Any],
        ignore_index: int = -100,
        *,
        reduction: str = "sum",
        chunk_size: int | None = None,
        z_loss: float = 0.0,
    ) -> Any:
        """Return a vocabulary-parallel loss cell that takes hidden states and labels, with `table` as output head.

        Pass the embedding's table to tie the weights. Logits are reduced within each partition and never gathered.

        The cell returns the summed loss and the number of counted labels. With `reduction="none"`, it returns each
        label's negative log-probability in the shape of the labels, and 0 for `ignore_index`.

        With `chunk_size`, it holds only `chunk_size` × `chunk_size` logits at a time, and on CPUs skips ignored labels.
        An accelerator always uses chunks, of its own size, and computes the logits in `precision.compute`.

        With `z_loss`, the gradient includes that of `z_loss` × the squared logsumexp of each counted token's logits.
        The returned loss stays the cross-entropy.
        """
        hooks = self._hooks
        arguments = self.Sum, table, ignore_index, reduction, chunk_size, hooks.operators
        return hooks.vocabulary.VocabCrossEntropy(*arguments, z_loss=z_loss)

    def BlockwiseAttention(self, block_size: int = 256, scale: float | None = None) -> Any:  # noqa: N802
        """Return a causal attention cell whose memory is linear in the sequence length.

        It takes queries, keys and values of shape (samples, heads, length, head size), and integer `positions` of shape
        (samples, length). Token i attends to itself and the `positions[i]` tokens before it, which expresses packed
        documents and sliding windows. Keys and values may have fewer heads. `scale` defaults to 1 / sqrt(head size).
        """
        return self._hooks.make_attention(block_size, scale)

    def PackedAttention(  # noqa: N802
        self, head_size: int, scale: float | None = None, window: int | None = None, *, max_length: int | None = None
    ) -> Any:
        """Return a causal attention cell for packed documents, which is one fused kernel on an NPU, at any length.

        It takes queries, keys and values of shape (samples, length, heads, head size), and a tuple with the end of each
        document, counted in tokens over all samples. `window` limits the tokens that a token sees, including itself.
        With `max_length`, the startup compares only the kernels for samples up to that length, and longer samples use
        the portable code.
        """
        return self._hooks.make_packed_attention(head_size, scale, window, max_length)

    def select_operator(self, name: str) -> Any:
        """Return a function that runs the NPU's fused kernel if that passes the startup comparison, else portable code.

        The names are `rms_norm(x, weight, eps)`, `rotary(x, cos, sin)`, `swiglu(gate, up)` and `geglu(gate, up)`.
        """
        return self._hooks.select_operator(name)

    def select_rms_norm(self, portable: Callable[..., Any]) -> Any:
        """Return the NPU's fused RMSNorm if it matches `portable(x, weight, eps)` at startup, or else `portable`."""
        return self._hooks.select_rms_norm(portable)

    def pretrained(
        self,
        model: str | Path,
        revision: str | None = None,
        *,
        adapter: str | Path | None = None,
        add_tokens: Sequence[str] = (),
        weights: bool = True,
    ) -> "PretrainedModel":
        """Return the `folder`, `name` and `revision` of a model, given its Hugging Face id or its folder.

        A relative folder is in the job's code or `data`. A hub model is downloaded once per node. `revision` is a
        branch, tag or commit; the job keeps the commit that it first resolved to, even if the branch moves.

        With the id or folder of a peft `adapter`, or with `add_tokens`, the folder also has the adapter's tensors and
        the new tokens with their rows. The result's `extension` then lists the LoRA ranks and the modules to train.

        With `weights=False`, only the configuration and the tokenizer are downloaded, and the model need have no more.
        """
        if not weights:
            if adapter or add_tokens:
                raise ProgramError(Reason.of("pretrained_needs_weights"))
            return self._hooks.fetch_metadata(self._locate_model(model), revision)
        if not adapter and not add_tokens:
            return self._hooks.fetch_model(self._locate_model(model), revision)
        tokens = [add_tokens] if isinstance(add_tokens, str) else add_tokens
        located = adapter and self._locate_model(adapter)
        extended = self._hooks.extend_model(self._locate_model(model), revision, located, tokens)
        self._hooks.notes += extended.notes
        return extended

    def _locate_model(self, model: str | Path) -> str | Path:
        is_data = any(Path(model).is_relative_to(name) for name in self._hooks.data_paths)
        return self.asset(str(model)) if is_data else model

    def bind_weight(  # noqa: PLR0913 - keyword-only options
        self,
        name: str,
        parameters: Any,
        axis: int = 0,
        *,
        shape: Sequence[int] | None = None,
        is_reference: bool = False,
        source: str | Path | None = None,
    ) -> None:
        """Declare that tensor `name` is a parameter, or the concatenation of a list of parameters along `axis`.

        `Program.weights` is read, and exports are written, under that name and with the whole shape. With
        `is_reference`, they are a second copy, as in a frozen reference, and are exported with the loss's weights.
        With `source`, a weight file or folder, they belong to another model: they are read from it, and not exported.
        `shape` is the stored shape if it splits the first axis, as (experts, out, in) does for a list of matrices.
        """
        slices = parameters if isinstance(parameters, list | tuple) else [parameters]
        self._hooks.bind_weight(name, slices, axis, shape=shape, is_reference=is_reference, source=source)

    def keep_stored_dtype(self, parameters: Any) -> None:
        """Keep frozen float32 parameters in bfloat16 or float16, if `Program.weights` stores them in that type.

        In blocks and eager mode, this halves their memory and their checkpoints, and changes no result. Each is upcast
        to float32 while a cell that has it as an attribute runs, and no other code may read it. On an
        accelerator with mixed precision, a cell whose class sets `takes_half_weights = True` reads it in 16 bits.
        """
        self._hooks.request_half_storage(parameters if isinstance(parameters, list | tuple) else [parameters])

    def asset(self, name: str) -> Asset:
        """Return the path of a file or folder in the job's code or `data`. Raise ProgramError if there is none."""
        wanted = Path(os.path.normpath(name))
        for prefix in (wanted, *wanted.parents):
            if str(prefix) in self._hooks.data_paths:
                path = self._hooks.data_paths[str(prefix)] / wanted.relative_to(prefix)
                if path.exists():
                    return Asset(path)
        path = (self._code / name).resolve()
        if not path.is_relative_to(self._code.resolve()) or not path.exists():
            raise ProgramError(Reason.of("refused_asset", name=repr(name)))
        return Asset(path)

    def text_dataset(  # noqa: PLR0913 - keyword-only options
        self,
        files: Files,
        tokenizer: Any = None,
        *,
        length: int,
        pack: bool = True,
        validation: float = 0.0,
        template: str | Path | None = None,
        vocab_size: int | None = None,
        shrink: bool = False,
        min_packed_samples: int = 0,
        group_duplicates: bool = False,
        strict: bool = False,
        columns: Mapping[str, str] | None = None,
        pairs: bool = False,
        mask_empty_think: bool = False,
        validation_files: Files = (),
        rename_columns: Mapping[str, str] | None = None,
        ignore_columns: Sequence[str] = (),
        skip_bad_records: bool = False,
        prompts: bool = False,
        max_validation: int | None = None,
        system: str | None = None,
        chat_template_kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Tokenize conversations or text once per node, and return an object with `train` and `validation` datasets.

        A sample is (ids, positions, labels), with shifted labels and loss on the answers only. `files` are asset names
        or absolute paths, and `tokenizer` is a folder or a pretrained model. See the data format reference.
        """
        options = self._hooks.text_loader.TextOptions(
            length,
            pack,
            validation,
            str(template or ""),
            vocab_size,
            shrink,
            min_packed_samples,
            group_duplicates,
            strict,
            dict(columns or {}),
            pairs,
            mask_empty_think,
            dict(rename_columns or {}),
            _list_names(ignore_columns),
            skip_bad_records,
            prompts,
            max_validation,
            system,
            chat_template_kwargs,
        )
        return self._load_text(files, tokenizer, options, validation_files)

    def mixture(
        self,
        sources: Mapping[str, Any],
        weights: Mapping[str, float] | None = None,
        phases: Mapping[int, Mapping[str, float]] | None = None,
        *,
        validation: Mapping[str, Any] | None = None,
    ) -> Any:
        """Interleave datasets by weight, and return an object with `train` and `validation` datasets.

        `sources` maps names to datasets, or to objects with `train` and `validation`. `weights` gives each source's
        share of the samples, by default its size. `phases` maps a step to the weights that apply once that many steps
        are complete. A source that is omitted from weights has the weight 0.

        `train` has no end: each source is shuffled, and starts another epoch when it has used all its samples.
        `validation` joins the sources' validation sets, and is None if there are none. The argument `validation` adds
        datasets to them by name. No token dataset trains on another's validation samples.
        """
        data = self._hooks.make_mixture(sources, weights, phases, batch=self.batch, validation_sets=validation)
        self._hooks.notes += [note for note in data.notes if note not in self._hooks.notes]
        self._hooks.mixtures.append(data.train)
        return data

    def token_dataset(  # noqa: PLR0913 - keyword-only options
        self,
        files: Files,
        *,
        length: int,
        end_token: int | None = None,
        mask_documents: bool = True,
        validation: int = 0,
        validation_files: Files = (),
        vocab_size: int | None = None,
    ) -> Any:
        """Open token files (.bin, .npy or .ds), and return an object with `train` and `validation`.

        `files` are folders, prefixes, files or globs: asset names, absolute paths or s3:// URLs. They are concatenated
        in sorted order. A sample is (ids, positions, labels) of `length` tokens, with shifted labels. With
        `mask_documents`, positions restart after `end_token`, which defaults to the token that ends the documents.

        `validation` evenly spaced samples are held out. With `validation_files`, they come from there, and 0 takes all.
        Reading a token at or above `vocab_size` raises ProgramError.
        """
        data = self._hooks.load_tokens(
            files,
            length=length,
            end_token=end_token,
            mask_documents=mask_documents,
            validation=validation,
            validation_files=validation_files,
            vocab_size=vocab_size,
        )
        self._hooks.notes += [note for note in data.notes if note not in self._hooks.notes]
        return data

    def match_tokenizer(
        self, sources: Mapping[str, Any], tokenizer: Any = None, vocab_size: int | None = None, *, strict: bool = False
    ) -> Any:
        """Return the `folder`, `size`, `bos_token` and `end_tokens` of the tokenizer that token datasets share.

        `sources` maps names to results of `token_dataset`. `tokenizer` is a result of `pretrained`, and defaults to the
        one that `muster tokenize` stored with them. Raises ProgramError if their token ids differ, or need a larger
        `vocab_size`. What nothing determines is None. Of a source without a manifest, only the end token is checked:
        one that is absent or does not fit gets a note, or with `strict` raises ProgramError.
        """
        vocabulary = self._hooks.match_tokenizer(sources, tokenizer, vocab_size, strict=strict)
        self._hooks.notes += [note for note in vocabulary.notes if note not in self._hooks.notes]
        return vocabulary

    def records(
        self,
        files: Files,
        fields: Sequence[str] = (),
        *,
        rename_columns: Mapping[str, str] | None = None,
        ignore_columns: Sequence[str] = (),
        skip_bad_records: bool = False,
    ) -> Iterator[Any]:
        """Stream the records of JSON Lines, JSON, CSV, TSV, Parquet or text files as dicts.

        A record without one of `fields` raises ProgramError with its file and line, unless `skip_bad_records` is set.
        """
        loader = self._hooks.text_loader
        options = loader.TextOptions(
            length=1,  # nothing is tokenized
            rename_columns=dict(rename_columns or {}),
            ignore_columns=_list_names(ignore_columns),
            skip_bad_records=skip_bad_records,
        )
        self._hooks.data_marks.update(loader.list_data_marks(options))
        return iter(loader.read_for_program(self, files, fields, options, self._hooks.notes))

    def cache(
        self,
        name: str,
        files: Files,
        write: Callable[[Path], object],
        options: Mapping[str, Any] | None = None,
    ) -> Asset:
        """Return a folder that `write(folder)` fills once per node, for example with arrays to memory-map.

        It is written again if the contents of `files`, the program's Python files or the JSON values in `options`
        change. `options` defaults to the job's params and seed.
        """
        options = {"params": self.params, "seed": self.seed} if options is None else options
        return Asset(self._hooks.open_cache(name, self._locate(files), write, options))

    def digest(self, files: Files) -> str:
        """Return a SHA-256 of the contents of files or folders. For one file, it equals `sha256sum`."""
        return self._hooks.digest_files(self._locate(files))

    def _locate(self, files: Files) -> list[Path]:
        names = map(str, [files] if isinstance(files, str | Path) else files)
        return [Path(item if os.path.isabs(item) else str(self.asset(item))) for item in names]

    def metric(self, name: str, value: float, weight: float = 1.0) -> None:
        """Add a value to a metric of the current micro-batch. Each step reports the weighted mean.

        Values added during `build` count towards the first step. Raises ProgramError for an invalid name.
        """
        if name not in self._hooks.metrics:
            refuse_name(name)
        self._hooks.add_metric(name, float(value), weight)

    def _load_text(self, files: Files, tokenizer: Any, options: Any, validation_files: Files) -> Any:
        is_legacy = self._hooks.inherit_legacy_reading()
        files, validation_files, options, notes = self._hooks.select_data(self, files, validation_files, options)
        self._hooks.notes += notes
        data = self._hooks.text_loader.load_for_program(
            self, files, tokenizer, options, validation_files, is_legacy=is_legacy
        )
        self._hooks.notes += data.notes
        self._hooks.data_marks.update(self._hooks.text_loader.list_data_marks(options, data))
        return data

    def _pack_text(self, files: Files, tokenizer: Any, *, validation_files: Files, **options: Any) -> Any:
        """Return a `text_dataset` with any options of `TextOptions`, such as `pack_length` and `split`."""
        return self._load_text(files, tokenizer, self._hooks.text_loader.TextOptions(**options), validation_files)

    @property
    def _joinable_samples(self) -> int:
        return self._hooks.joinable_samples

    def _create_rollouts(self, text: Any, policy: Any, **options: Any) -> Any:
        """Return the dataset of the recipe's on-policy objectives. See workers/data/rollouts.py."""
        return self._hooks.make_rollouts(self.batch, text, policy, **options)

    def _load_teacher(self, model: str, revision: str | None, student: Path, **changes: bool) -> Any:
        """Return the teacher of the recipe's distillation. See workers/text/teacher.py."""
        teacher = self._hooks.load_teacher(self._locate_model(model), revision, student, **changes)
        self._hooks.notes += teacher.notes
        return teacher

    def _select_decoding(self, head_size: int, scale: float, cache_layout: str = "SBH") -> Any:
        """Return the operators of a rollout on Ascend. See workers/compute/operators/decoding.py."""
        return self._hooks.select_decoding(head_size, scale, cache_layout)

    def _select_routing(self, top_k: int) -> Any:
        """Return the operators around stacked experts on Ascend. See workers/compute/operators/routing.py."""
        return self._hooks.select_routing(top_k)

    def _create_stacked_linear(self, stack: Any) -> Any:
        """Return a `GroupedLinear` whose weights are one parameter of shape (groups, outputs, inputs)."""
        return self._hooks.make_stacked_linear(stack)

    def _bind_stack(self, names: Sequence[str], stack: Any, **options: Any) -> None:
        """Like `bind_weight`, for a parameter that has the rows of several matrices of one shape, in turn."""
        self._hooks.bind_stack(names, stack, **options)

    @property
    def _can_select_kernels(self) -> bool:
        """Whether the job's device, precision and execution mode allow the CPU kernels."""
        return self._hooks.select_kernels is not None

    def _select_kernels(self, version: int) -> Any:
        """Return the recipe's CPU kernels, or None in the conformance check's reference, which must not share them."""
        return self._hooks.select_kernels and self._hooks.select_kernels(version)

    def _declare_cpu_independent(self) -> None:
        """State that the recipe uses only the CPU kernels, and operators whose results IEEE 754 defines."""
        self._hooks.is_cpu_independent = True

    def _allow_token_selection(self, list_tokens: Callable[..., Sequence[Any]]) -> None:
        """State that the network is causal, and that only its labeled tokens affect the loss and the metrics."""
        self._hooks.list_tokens = list_tokens

    def _allow_joint_passes(self, padding: Sequence[int], max_tokens: int) -> None:
        """Let micro-batches share a pass. `padding` has a value for each column of shape (samples, length)."""
        self._hooks.joint_padding = padding
        self._hooks.max_joint_tokens = max_tokens

    def _count_expert_tokens(self, layers: Sequence[int], tokens: Any) -> None:
        """Count a micro-batch towards the warning about idle experts. The recipe calls this only if it exists."""
        self._hooks.expert_load.add(layers, tokens)

    def log(self, text: str) -> None:
        """Write one line to the rank's log."""
        logging.getLogger("program").info(text)


def refuse_name(name: str) -> None:
    """Raise ProgramError unless a metric name has 1 to METRIC_NAME_CHARACTERS printable characters."""
    if not (0 < len(name) <= METRIC_NAME_CHARACTERS and name.isprintable()):
        raise ProgramError(
            Reason.of("refused_metric", name=repr(name[:60]), length=len(name), most=METRIC_NAME_CHARACTERS)
        )


def evaluates_loss(evaluation: Evaluation) -> bool:
    """Return whether an evaluation computes the program's loss."""
    return evaluation.sums is None and bool(evaluation.names)


def is_metric_object(metric: Any) -> bool:
    """Return whether a metric has the methods of `mindspore.train.Metric`."""
    return all(callable(getattr(metric, name, None)) for name in ("clear", "update", "eval"))


def _check_metrics(metrics: object, taken: Sequence[str]) -> None:
    if not isinstance(metrics, Mapping) or not all(isinstance(name, str) for name in metrics):
        raise ProgramError(Reason.of("metrics_not_dict", value=repr(metrics)[:200]))
    for name, metric in metrics.items():
        refuse_name(name)
        if name in taken:
            raise ProgramError(Reason.of("metric_name_taken", name=repr(name)))
        if isinstance(metric, type) or not (is_metric_object(metric) or callable(metric)):
            raise ProgramError(Reason.of("metric_kind", name=repr(name), value=repr(metric)[:200]))


def _list_names(names: Sequence[str] | None) -> tuple[str, ...]:
    return (names,) if isinstance(names, str) else tuple(names or ())
