"""A stand-in with the options and checkpoint files of MindFormers 2.0, which trains one number."""
