"""Controller decisions that add ranks to a running job, evict them, and prepare them for another layout."""
