"""Training steps, which define `train_step(x, y)`, and the batches that they get."""

from tests.elastic.generated.idioms.cells import draw_clipping
from tests.elastic.generated.loops.script import nest
from tests.elastic.generated.loops.shared import CELL, has_random_pipeline
from tests.elastic.generated.script import BATCH_SIZE, Slot, lacking

COMPILATION = Slot("compilation")
STEP = Slot("step", "# Training step")
GRADIENTS = Slot("gradients")
BATCHES = Slot("batches")
AUGMENTATION = Slot("augmentation", counts=(0, 0, 1))
is_eager = lacking("graph_mode", "jit_step")


@COMPILATION.idiom(2)
def undecorated_step(script):
    pass


@COMPILATION.idiom(1, when=lacking("gradient_hook"))
def jit_step(script):
    pass


def add_step(script, *blocks, name="train_step"):
    decorator = "@ms.jit\n" if script.has("jit_step") else ""
    script.add(decorator + nest(f"def {name}(x, y):", *blocks))


def add_gradients(script):
    """Define `compute_gradients(x, y)`, which returns the loss and the gradients of all ranks."""
    script.add("weights = optimizer.parameters")
    GRADIENTS.fill(script)
    if script.is_sharded:
        script.add("reducer = nn.DistributedGradReducer(weights)")
    reduced = "reducer(gradients)" if script.is_sharded else "gradients"
    script.add(nest("def compute_gradients(x, y):", script.sections.pop("gradients")[0], f"return loss, {reduced}"))


@GRADIENTS.idiom(4)
def value_and_grad(script):
    script.add("def forward(x, y):\n    return loss_fn(net(x), y)")
    script.add("grad_fn = ms.value_and_grad(forward, None, weights)")
    script.add_to("gradients", "loss, gradients = grad_fn(x, y)")


@GRADIENTS.idiom(4)
def auxiliary_logits(script):
    script.add("def forward(x, y):\n    logits = net(x)\n    return loss_fn(logits, y), logits")
    script.add("grad_fn = ms.value_and_grad(forward, None, weights, has_aux=True)")
    script.add_to("gradients", "(loss, _), gradients = grad_fn(x, y)")


@GRADIENTS.idiom(1, when=is_eager)
def gradient_function_per_step(script):
    script.add_to("gradients", "loss, gradients = ms.value_and_grad(lambda: loss_fn(net(x), y), None, weights)()")


@GRADIENTS.idiom(1)
def grad_operation(script):
    script.add("with_loss = nn.WithLossCell(net, loss_fn)\ngrad = ops.GradOperation(get_by_list=True)")
    script.add_to("gradients", "loss = with_loss(x, y)\ngradients = grad(with_loss, weights)(x, y)")


@GRADIENTS.idiom(1)
def static_loss_scaler(script):
    script.add("""
        scaler = ms.amp.StaticLossScaler(128)
        def forward(x, y):
            return scaler.scale(loss_fn(net(x), y))
        grad_fn = ms.value_and_grad(forward, None, weights)
    """)
    script.add_to(
        "gradients",
        "loss, gradients = grad_fn(x, y)\nloss, gradients = scaler.unscale(loss), scaler.unscale(gradients)",
    )


@GRADIENTS.idiom(1, when=is_eager)
def input_gradient_penalty(script):
    """A second derivative, as in a physics-informed network. Normalization layers and convolutions may lack one."""
    script.add("""
        def forward(x, y):
            slope = ms.grad(lambda x: ops.tanh(net.first(x)).sum())(x)
            return loss_fn(net(x), y) + 0.01 * ops.square(slope).mean()
        grad_fn = ms.value_and_grad(forward, None, weights)
    """)
    script.add_to("gradients", "loss, gradients = grad_fn(x, y)")


@STEP.idiom(6)
def optimizer_step(script):
    add_gradients(script)
    add_step(script, "loss, gradients = compute_gradients(x, y)\noptimizer(gradients)\nreturn loss")


@STEP.idiom(2)
def clipped_step(script):
    add_gradients(script)
    update = f"optimizer({draw_clipping(script, 'gradients')})"
    add_step(script, "loss, gradients = compute_gradients(x, y)", update, "return loss")


@STEP.idiom(5, when=lacking("jit_step", "experimental_optimizer"))
def training_cell(script):
    CELL.fill(script)
    is_tuple = script.has("loss_scaling_cell")
    script.add("def train_step(x, y):\n    return train_cell(x, y)[0]" if is_tuple else "train_step = train_cell")


@STEP.idiom(2, when=lacking("data_parallel"))
def two_optimizers(script):
    """A critic learns to tell the network's outputs from the first three features."""
    script.add("""
        critic = nn.SequentialCell(nn.Dense(3, 4), nn.Tanh(), nn.Dense(4, 1))
        critic_optimizer = nn.Adam(critic.trainable_params(), 0.01, beta1=0.5)
        critic_optimizer.update_parameters_name("critic.")
        def critic_loss(real, fake):
            return (ops.softplus(-critic(real)) + ops.softplus(critic(fake))).mean()
        def generator_loss(x, y):
            fake = net(x)
            return loss_fn(fake, y) + 0.1 * ops.softplus(-critic(fake)).mean(), fake
        critic_grad_fn = ms.value_and_grad(critic_loss, None, critic_optimizer.parameters)
        grad_fn = ms.value_and_grad(generator_loss, None, optimizer.parameters, has_aux=True)
    """)
    add_step(
        script,
        """
        (loss, fake), gradients = grad_fn(x, y)
        optimizer(gradients)
        critic_optimizer(critic_grad_fn(x[:, :3], fake)[1])
        return loss
        """,
    )


@STEP.idiom(2, when=lacking("experimental_optimizer"))
def manual_update(script):
    add_gradients(script)
    updates = ["ops.assign_sub(weight, 0.03 * gradient)"]
    if is_eager(script):
        updates.append("weight.set_data(weight - 0.03 * gradient)")
    update = nest("for weight, gradient in zip(weights, gradients):", script.rng.choice(updates))
    add_step(script, "loss, gradients = compute_gradients(x, y)", update, "return loss")


@STEP.idiom(2)
def accumulation(script):
    add_gradients(script)
    add_step(script, "return compute_gradients(x, y)", name="micro_step")
    script.add(f"""
        pending = []
        def train_step(x, y):
            loss, gradients = micro_step(x, y)
            pending.append(gradients)
            if len(pending) == {2 if script.has("jit_step") else script.rng.randint(2, 3)}:
                optimizer(tuple(sum(each) / len(each) for each in zip(*pending)))
                pending.clear()
            return loss
    """)


def iterate_columns(script, iterator, conversion="{}"):
    columns = ", ".join(conversion.format(f'row["{name}"]') for name in ("x", find_label_column(script)))
    script.batches_expression = f"(({columns}) for row in {iterator})"


def find_label_column(script):
    return "label" if script.has("renamed_columns") else "y"


def has_stateless_pipeline(script):
    return not has_random_pipeline(script) and not script.has("curriculum_source")


@BATCHES.idiom(4, when=has_stateless_pipeline)
def default_iterator(script):
    """It prefetches beyond its epoch, so a pipeline's state would depend on timing."""
    script.batches_expression = "dataset.create_tuple_iterator()"


@BATCHES.idiom(2)
def one_epoch_iterator(script):
    script.batches_expression = script.rng.choice(["dataset", "dataset.create_tuple_iterator(num_epochs=1)"])


@BATCHES.idiom(2)
def dict_iterator(script):
    iterate_columns(script, "dataset.create_dict_iterator(num_epochs=1)")


@BATCHES.idiom(1.5)
def numpy_iterator(script):
    iterate_columns(script, "dataset.create_dict_iterator(num_epochs=1, output_numpy=True)", "ms.Tensor({})")


@BATCHES.idiom(2)
def reused_iterator(script):
    script.add(f"iterator = dataset.create_tuple_iterator(num_epochs={script.epochs})")
    script.batches_expression = "iterator"


@BATCHES.idiom(1)
def listed_batches(script):
    script.add("loaded = list(dataset)")
    script.batches_expression = "loaded"


@BATCHES.idiom(3, when=lambda script: has_stateless_pipeline(script) and not script.has("filtered_rows"))
def numpy_batches(script):
    generator = script.rng.choice(["np.random", "rng"])
    script.add(f"""
        def read_batches():
            order = {generator}.permutation(len(x_train))[rank::group_size]
            for rows in order[: {script.batches * BATCH_SIZE}].reshape(-1, {BATCH_SIZE}):
                yield ms.Tensor(x_train[rows]), ms.Tensor(y_train[rows])
    """)
    script.batches_expression = "read_batches()"


@AUGMENTATION.idiom(3, when=lambda script: not has_random_pipeline(script))
def numpy_noise(script):
    script.add_to("before_step", "x = x + ms.Tensor(np.random.normal(0, 0.1, x.shape), ms.float32)")


@AUGMENTATION.idiom(2)
def host_augmentation(script):
    script.add_to("before_step", "x = ms.Tensor(x.asnumpy() * rng.uniform(0.8, 1.2), ms.float32)")


@AUGMENTATION.idiom(2)
def random_flip(script):
    script.add("flips = random.Random(3)", modules="random")
    script.add_to("before_step", "if flips.random() < 0.3:\n    x = -x")


@AUGMENTATION.idiom(2)
def operator_noise(script):
    script.add_to("before_step", "x = x + 0.1 * ops.standard_normal(x.shape)")


@AUGMENTATION.idiom(2, when=lambda script: is_eager(script) and script.has("configured_loss"))
def annealed_penalty(script):
    script.add_to("before_epoch", 'config["penalty"] = 0.05 * epoch')
