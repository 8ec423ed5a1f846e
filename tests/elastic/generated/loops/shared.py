"""The slots that own loops share with elastic scripts, with other weights and some further idioms.

Idioms whose plain results depend on the timing of threads are left out, because all comparisons are bitwise.
"""

from tests.elastic.generated.idioms import cells, data, networks, setup, training
from tests.elastic.generated.script import Slot, having, lacking

LAYOUT = setup.LAYOUT
MODE = setup.MODE.copy(pynative_mode=3)
THREADS = Slot("threads", "ms.device_context.cpu.op_tuning.threads_num(1)")
"""With several threads, the rounding of some CPU kernels depends on timing."""
LAUNCH = setup.LAUNCH.copy(one_worker=12, unsharded_workers=0, data_parallel=1)
FOLDER = setup.FOLDER.copy()
PREPARATION = setup.PREPARATION.copy()
SOURCE = data.SOURCE.copy(numpy_slices=3, shuffled_source=8, indexable_source=3, augmenting_source=4, sliced_by_rank=5)
TRANSFORMS = data.TRANSFORMS.copy(noise_map=0, dataset_callback=0, shuffle_buffer=4)
DATA = (
    data.TASK,
    data.LABELS,
    SOURCE,
    TRANSFORMS,
    data.BATCHING,
    data.REPEAT.copy(repeated=1),
    data.VALIDATION.copy(random_validation=0),
)
NETWORK = networks.NETWORK.copy(dropout=1.5), networks.WEIGHTS
LOSS = networks.LOSS
SCHEDULE = networks.SCHEDULE.copy(constant_rate=10)
OPTIMIZER = networks.OPTIMIZER.copy(fixed_loss_scale=0)
CELL = cells.CELL.copy(stock_model=0, stock_cell=6, loss_threshold_cell=0, spike_skipping_cell=0)
"""A branch on a rank's own loss would let the ranks stop early at different epochs."""
ENDING = training.ENDING.copy(final_evaluation=0, reloaded_best=0)
EXIT = training.EXIT.copy(guarded_second_call=0)

has_random_pipeline = having("augmenting_source", "serial_noise_map")


def resumes(script):
    """A rerun in the same folder would fail, or write elsewhere, as it does in plain MindSpore."""
    return not script.may_be_rerun


@THREADS.idiom(1)
def default_launches(script):
    pass


@THREADS.idiom(4, when=having("pynative_mode"))
def blocking_launches(script):
    """They make the plain run several times as fast."""
    script.add("ms.runtime.launch_blocking()")


@TRANSFORMS.idiom(2, when=lacking("augmenting_source"))
def serial_noise_map(script):
    noise = "np.random.normal(0, 0.1, 6).astype(np.float32)"
    script.add(f'dataset = dataset.map(lambda x: x + {noise}, "x", num_parallel_workers=1)')


@OPTIMIZER.idiom(6, when=having("constant_rate"))
def experimental_optimizer(script):
    kind, options = script.rng.choice([("SGD", ", momentum=0.9"), ("Adam", ""), ("AdamW", "")])
    script.add(f"optimizer = optim.{kind}(net.trainable_params(), lr=rate{options})")


@FOLDER.idiom(2, when=lambda script: resumes(script) and not script.is_sharded)
def timestamped_folder(script):
    stamp = script.rng.choice(['time.strftime("%Y%m%d-%H%M%S")', 'datetime.datetime.now().strftime("%Y%m%d-%H%M%S%f")'])
    script.add(f'output = os.path.join("runs", {stamp})', modules=stamp.partition(".")[0])


@FOLDER.idiom(1, when=lambda script: resumes(script) and not script.is_sharded)
def numbered_folder(script):
    script.add("""
        number = 1
        while os.path.exists(f"runs/exp{number}"):
            number += 1
        output = f"runs/exp{number}"
    """)


@PREPARATION.idiom(1, when=lambda script: resumes(script) and not script.has("absolute_folder"))
def new_folder(script):
    script.add("os.makedirs(output)")


@ENDING.idiom(8, when=having("best_checkpoint"))
def reloaded_best_checkpoint(script):
    script.add('ms.load_param_into_net(net, ms.load_checkpoint(os.path.join(output, "best.ckpt")))')
    script.add(script.format_print("[end] best score {evaluate()}"))
