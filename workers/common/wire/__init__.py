"""Messages between the controller, hosts and ranks. Serialized names must stay stable across releases."""
