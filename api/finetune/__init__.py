"""Fine-tuning requests: conversion to a job spec for examples/finetune, and checks before submission."""
