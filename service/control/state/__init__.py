"""Job state, cluster observations and generation membership."""
