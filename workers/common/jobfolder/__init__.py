"""Job folders: job file parsing, launch commands and code bundles."""
