"""Fine-tuning requests: conversion to a job spec for workers/recipes/finetune, and checks before submission."""
