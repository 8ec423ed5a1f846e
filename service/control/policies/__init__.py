"""Autoscaling, load balancing, repartitioning and automatic parallelism."""
