"""An API server without a controller, and stored jobs for it to serve."""
