"""Training and communication on emulated NPUs and simulated devices."""
