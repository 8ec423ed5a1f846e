"""A node's settings: a file of `name=value` lines, which the runtime reads too."""


def read_settings(folder):
    return dict(line.split("=", 1) for line in (folder / "settings").read_text().splitlines())


def write_settings(folder, settings):
    (folder / "settings").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
