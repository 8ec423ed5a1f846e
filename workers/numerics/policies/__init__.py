"""Rules that read a step's results or set its hyperparameters, such as anomaly detection and loss scaling."""
