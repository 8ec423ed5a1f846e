"""The training call, and the code after it."""

from tests.elastic.generated.idioms.networks import can_evaluate
from tests.elastic.generated.script import Slot, lacking

LOOP = Slot("loop", "# Training")
ENDING = Slot("ending", 'ms.save_checkpoint(net, f"final_worker_{rank}.ckpt")', counts=(0, 1, 1, 2))
EXIT = Slot("exit")


@LOOP.idiom(6, when=lacking("early_stopping"))
def model_train(script):
    sink = script.rng.choice(["", ", dataset_sink_mode=False", ", dataset_sink_mode=True"])
    script.add(f"model.train({script.epochs}, dataset, callbacks=callbacks{sink})")


@LOOP.idiom(1, when=lacking("early_stopping"))
def initial_epoch(script):
    script.add(f"model.train({script.epochs}, dataset, callbacks=callbacks, initial_epoch=1)")


@LOOP.idiom(2, when=can_evaluate)
def model_fit(script):
    frequency = 1 if script.has("early_stopping") else script.rng.randint(1, 3)
    script.add(f"model.fit({script.epochs}, dataset, validation, {frequency}, callbacks)")


@ENDING.idiom(3, when=can_evaluate)
def final_evaluation(script):
    script.add("""print(f"[end] score {model.eval(validation, dataset_sink_mode=False)['score']:.6f}")""")


@ENDING.idiom(2, when=can_evaluate)
def saved_predictions(script):
    script.add("""
        net.set_train(False)
        np.save(os.path.join(output, "predictions.npy"), net(ms.Tensor(x_valid)).asnumpy())
    """)


@ENDING.idiom(8, when=lambda script: script.has("best_model"))
def reloaded_best(script):
    script.add("""
        ms.load_param_into_net(net, ms.load_checkpoint(os.path.join(output, "best.ckpt")))
        print(f"[end] best score {model.eval(validation, dataset_sink_mode=False)['score']:.6f}")
    """)


@ENDING.idiom(2)
def json_result(script):
    script.add(
        """
        with open(os.path.join(output, "result.json"), "w") as file:
            json.dump({"bias": net.head.bias.asnumpy().tolist()}, file)
        """,
        modules="json",
    )


@ENDING.idiom(1.5)
def unclosed_result(script):
    script.add("""
        result = open(os.path.join(output, "result.txt"), "w")
        result.write(f"mean weight {net.head.weight.asnumpy().mean():.6f}\\n")
    """)


@ENDING.idiom(1)
def exit_handler(script):
    script.add(
        'atexit.register(np.savetxt, os.path.join(output, "bias.txt"), net.head.bias.asnumpy())', modules="atexit"
    )


@ENDING.idiom(0.5)
def saving_thread(script):
    script.add(
        """
        saved = os.path.join(output, "head.npy"), net.head.weight.asnumpy().copy()
        threading.Timer(0.5, np.save, saved).start()
        """,
        modules="threading",
    )


@EXIT.idiom(40)
def last_line(script):
    pass


@EXIT.idiom(4)
def explicit_exit(script):
    script.add("sys.exit(0)", modules="sys")


@EXIT.idiom(1, refusable=True)
def guarded_second_call(script):
    script.add("""
        try:
            model.train(1, dataset)
        except Exception as error:
            print("fine-tuning failed:", error)
        ms.save_checkpoint(net, os.path.join(output, "tuned.ckpt"))
    """)
