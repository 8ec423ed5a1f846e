"""The assembly of a script's sections into one training loop, or several.

`point` marks the places at which a test can kill the script.
"""

from tests.elastic.generated.loops.script import join, nest
from tests.elastic.generated.script import Slot, lacking

PHASES = Slot("phases")


def render_training(script):
    """Return the statements that create an optimizer and train with it."""
    section = script.render_section
    steps = nest(
        f"for x, y in {script.batches_expression}:",
        'step += 1\npoint(f"step-{step}")',
        section("before_step"),
        "loss = train_step(x, y)",
        section("after_step"),
    )
    epochs = nest(
        f"for epoch in range(1, {script.epochs + 1}):",
        "net.set_train(True)",
        section("before_epoch"),
        steps,
        'point(f"last-step-{step}")',
        section("after_epoch"),
    )
    return join(section("optimizer"), section("loop"), epochs, section("after_training"))


@PHASES.idiom(6)
def one_phase(script):
    script.add(join(script.render_section("network"), "step = 0", render_training(script)))


def can_repeat(script):
    """An iterator that is abandoned early would leave its pipeline at a position that depends on timing."""
    return lacking("patience")(script) or lacking("reused_iterator")(script)


@PHASES.idiom(1, when=can_repeat)
def folds(script):
    save = 'ms.save_checkpoint(net, os.path.join(output, f"fold-{fold}.ckpt"))'
    body = script.render_section("network"), render_training(script), save
    script.add(join("step = 0", nest("for fold in range(2):", *body)))


@PHASES.idiom(1, when=can_repeat)
def training_function(script):
    """The first call's optimizer and state are released before the second call."""
    results = "step, evaluate" if "def evaluate" in script.render_section("loop") else "step"
    function = nest("def run_phase(step):", render_training(script), f"return {results}")
    calls = f"{results} = run_phase(0)\n{results} = run_phase(step)"
    script.add(join(script.render_section("network"), function, calls))
