"""Data pipelines. They define `dataset` and `validation`."""

from tests.elastic.generated.script import BATCH_SIZE, Slot, having, lacking

TASK = Slot("task", "# Data")
LABELS = Slot("labels")
SOURCE = Slot("source")
TRANSFORMS = Slot("transforms", counts=(0, 0, 1, 1, 2))
BATCHING = Slot("batching")
REPEAT = Slot("repeat")
VALIDATION = Slot("validation")


def add_arrays(script, labels):
    rows = script.batches * BATCH_SIZE + script.rng.choice([0, 0, 2, 3])
    script.add(f"""
        rng = np.random.default_rng({script.rng.randint(0, 99)})
        features = rng.normal(size=(8 + {rows} * group_size, 6)).astype(np.float32)
        labels = {labels}
        x_valid, y_valid, x_train, y_train = features[:8], labels[:8], features[8:], labels[8:]
    """)


@TASK.idiom(1)
def classification(script):
    add_arrays(script, "features[:, :3].argmax(1).astype(np.int32)")


@TASK.idiom(1)
def regression(script):
    add_arrays(script, "np.tanh(features[:, :3] - features[:, 3:])")


@LABELS.idiom(5)
def clean_labels(script):
    pass


@LABELS.idiom(1, when=having("regression"))
def corrupt_label(script):
    script.add(f"y_train[{script.rng.randrange(script.batches * BATCH_SIZE)}] += 10")


def add_source(script, kind, source, *, shuffle=False):
    shards = ", num_shards=group_size, shard_id=rank" if script.is_sharded else ""
    script.add(f'dataset = ds.{kind}({source}, ["x", "y"], shuffle={shuffle}{shards})')


def define_samples(script, name, sample):
    script.define(f"""
        class {name}:
            def __init__(self, x, y):
                self.x = x
                self.y = y
                self.scale = 1.0

            def __len__(self):
                return len(self.x)

            def __getitem__(self, index):
                return ({sample}).astype(np.float32), self.y[index]
    """)


@SOURCE.idiom(8)
def numpy_slices(script):
    add_source(script, "NumpySlicesDataset", "(x_train, y_train)")


@SOURCE.idiom(1, differs=True)
def shuffled_source(script):
    add_source(script, "NumpySlicesDataset", "(x_train, y_train)", shuffle=True)


@SOURCE.idiom(2)
def list_source(script):
    add_source(script, "GeneratorDataset", "list(zip(x_train, y_train))")


@SOURCE.idiom(6)
def indexable_source(script):
    define_samples(script, "Samples", "self.x[index] * self.scale")
    script.add("samples = Samples(x_train, y_train)")
    add_source(script, "GeneratorDataset", "samples")


@SOURCE.idiom(0.7, differs=True)
def augmenting_source(script):
    define_samples(script, "AugmentedSamples", "self.x[index] + np.random.normal(0, 0.1, 6)")
    add_source(script, "GeneratorDataset", "AugmentedSamples(x_train, y_train)", shuffle=True)


@SOURCE.idiom(0.8, when=having("data_parallel"), refusable=True)
def sliced_by_rank(script):
    script.add("""
        shard = x_train[rank::group_size], y_train[rank::group_size]
        dataset = ds.NumpySlicesDataset(shard, ["x", "y"], shuffle=False)
    """)


def add_iterable(script, sample):
    script.define(f"""
        class Stream:
            def __init__(self, x, y):
                self.x = x
                self.y = y
                self.passes = 0

            def __len__(self):
                return len(self.x)

            def __iter__(self):
                for x, y in zip(self.x, self.y):
                    yield {sample}, y
                self.passes += 1
    """)
    add_source(script, "GeneratorDataset", "Stream(x_train, y_train)")


@SOURCE.idiom(3, when=lacking("data_parallel"))
def iterable_source(script):
    add_iterable(script, "x")


@SOURCE.idiom(1.6, when=lacking("data_parallel"), refusable=True)
def curriculum_source(script):
    add_iterable(script, f"x * np.float32(0.5 if self.passes < {script.draw_epoch()} else 1.0)")


@SOURCE.idiom(2, when=lacking("data_parallel"))
def generator_function(script):
    script.add("def read_samples():\n    yield from zip(x_train, y_train)")
    add_source(script, "GeneratorDataset", "read_samples")


@TRANSFORMS.idiom(6)
def normalizing_map(script):
    script.add("""
        mean, deviation = x_train.mean(0), x_train.std(0)
        dataset = dataset.map(lambda x: (x - mean) / deviation, "x", num_parallel_workers=1)
    """)


@TRANSFORMS.idiom(5)
def type_cast(script):
    script.add('dataset = dataset.map(ds.transforms.TypeCast(ms.float32), input_columns="x")')


@TRANSFORMS.idiom(2)
def renamed_columns(script):
    script.add('dataset = dataset.rename("y", "label").project(["x", "label"])')


@TRANSFORMS.idiom(0.6, differs=True)
def noise_map(script):
    script.add('dataset = dataset.map(lambda x: x + np.random.normal(0, 0.1, 6).astype(np.float32), "x")')


@TRANSFORMS.idiom(0.5, differs=True)
def shuffle_buffer(script):
    script.add("dataset = dataset.shuffle(8)")


@TRANSFORMS.idiom(0.4, when=lacking("data_parallel"), refusable=True)
def filtered_rows(script):
    script.add('dataset = dataset.filter(lambda x: abs(x).max() < 2.5, ["x"], num_parallel_workers=1)')


@TRANSFORMS.idiom(0.8, refusable=True)
def dataset_callback(script):
    script.define(f"""
        class Fade(ds.DSCallback):
            def __init__(self):
                super().__init__()
                self.scale = 0.5

            def apply(self, x):
                return x * np.float32(self.scale)

            def ds_epoch_begin(self, context):
                self.scale = 0.5 if context.cur_epoch_num <= {script.draw_epoch()} else 1.0
    """)
    script.add('fade = Fade()\ndataset = dataset.map(fade.apply, "x", num_parallel_workers=1, callbacks=fade)')


@BATCHING.idiom(5)
def dropped_remainder(script):
    script.add(f"dataset = dataset.batch({BATCH_SIZE}, drop_remainder=True)")


@BATCHING.idiom(3)
def kept_remainder(script):
    script.add(f"dataset = dataset.batch({BATCH_SIZE})")


@BATCHING.idiom(1)
def map_after_batch(script):
    script.add(f'dataset = dataset.batch({BATCH_SIZE}, True).map(lambda x: x - x.mean(), "x", num_parallel_workers=1)')


def add_batch_map(script, result):
    script.define(f"def prepare_batch(rows, info):\n    return ({result},)")
    options = 'per_batch_map=prepare_batch, input_columns=["x"], num_parallel_workers=1'
    script.add(f"dataset = dataset.batch({BATCH_SIZE}, True, {options})")


@BATCHING.idiom(1)
def per_batch_map(script):
    add_batch_map(script, "[0.8 * row + 0.2 * rows[0] for row in rows]")


@BATCHING.idiom(1.5, refusable=having("repeated"))
def batch_info_schedule(script):
    add_batch_map(script, f"[row * np.float32(min(1, 0.3 + info.get_epoch_num() / {script.epochs})) for row in rows]")


@REPEAT.idiom(5)
def single_pass(script):
    script.add("steps_per_epoch = dataset.get_dataset_size()")


@REPEAT.idiom(2)
def repeated_once(script):
    script.add("dataset = dataset.repeat(1)\nsteps_per_epoch = dataset.get_dataset_size()")


@REPEAT.idiom(2)
def repeated(script):
    script.add("dataset = dataset.repeat(2)\nsteps_per_epoch = dataset.get_dataset_size()")


@VALIDATION.idiom(9)
def fixed_validation(script):
    script.add('validation = ds.NumpySlicesDataset((x_valid, y_valid), ["x", "y"], shuffle=False).batch(8)')


@VALIDATION.idiom(1, differs=True)
def random_validation(script):
    define_samples(script, "NoisySamples", "self.x[index] + np.random.normal(0, 0.5, 6)")
    script.add('validation = ds.GeneratorDataset(NoisySamples(x_valid, y_valid), ["x", "y"], shuffle=False).batch(8)')
