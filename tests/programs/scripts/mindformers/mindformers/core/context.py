from mindspore.communication import init


def build_context(config):
    if config.use_parallel:
        init("mccl")
