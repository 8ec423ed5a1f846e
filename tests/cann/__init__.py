"""An emulator of CANN, on which MindSpore's real Ascend plugin runs. See README.md."""
