"""The script's start: its layout, execution mode, workers and output folder."""

from tests.elastic.generated.script import Slot

LAYOUT = Slot(
    "layout",
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("--output", help="an absolute folder")
    args = parser.parse_args()
    """,
)
MODE = Slot("mode")
LAUNCH = Slot("launch")
FOLDER = Slot("folder")
PREPARATION = Slot("preparation")


@LAYOUT.idiom(1)
def top_level(script):
    pass


@LAYOUT.idiom(1)
def main_function(script):
    pass


@MODE.idiom(1)
def graph_mode(script):
    script.add(f"ms.set_context(mode=ms.GRAPH_MODE)\nms.set_seed({script.rng.randint(1, 99)})")


@MODE.idiom(1)
def pynative_mode(script):
    script.add(f"ms.set_context(mode=ms.PYNATIVE_MODE)\nms.set_seed({script.rng.randint(1, 99)})")


@LAUNCH.idiom(4)
def one_worker(script):
    script.add("rank, group_size = 0, 1")


@LAUNCH.idiom(1)
def unsharded_workers(script):
    """A script for one device, run with `--ranks 2`. It is rare because each rank starts a second interpreter."""
    script.add("rank, group_size = 0, 1")


@LAUNCH.idiom(5)
def data_parallel(script):
    mean = script.rng.random() < 0.8
    script.add(f"""
        init()
        rank, group_size = get_rank(), get_group_size()
        ms.set_auto_parallel_context(parallel_mode="data_parallel", gradients_mean={mean})
    """)


@FOLDER.idiom(6)
def relative_folder(script):
    script.add('output = os.path.join("output", f"worker_{rank}")')


@FOLDER.idiom(1)
def resolved_folder(script):
    script.add('output = os.path.join(os.path.dirname(os.path.abspath(__file__)), "runs", f"worker_{rank}")')


@FOLDER.idiom(1)
def parent_folder(script):
    script.add('output = f"../results/worker_{rank}"')


@FOLDER.idiom(2)
def absolute_folder(script):
    script.add('output = os.path.join(args.output, f"worker_{rank}")')


@PREPARATION.idiom(3)
def created_folder(script):
    script.add("os.makedirs(output, exist_ok=True)")


@PREPARATION.idiom(2)
def emptied_folder(script):
    script.add("if os.path.exists(output):\n    shutil.rmtree(output)\nos.makedirs(output)", modules="shutil")
