"""Code that the API, the controller, hosts and ranks share: the job spec, wire formats, messages and storage."""
