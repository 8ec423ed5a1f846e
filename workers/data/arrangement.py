"""Relates a program's training and evaluation data to the job, and reports what was decided about them."""

from contextlib import nullcontext
from dataclasses import replace

import numpy as np

from workers.common.messages.reason import Reason
from workers.data.dataset import is_pipeline
from workers.data.evaluation import InheritedCollate
from workers.data.feed import Feed
from workers.data.seeding import preserving_generators
from workers.program import Program


def arrange_data(program: Program, *, shuffle: bool, batch: int) -> Program:
    """Return the program as the job reads it. Its datasets must be wrapped by `as_indexable`, and still unread."""
    training = program.dataset
    evaluation = program.evaluate
    if is_pipeline(training):
        training.configure(shuffle=shuffle, is_evaluation=False)
    if evaluation is None:
        return program
    if is_pipeline(evaluation.dataset):
        evaluation.dataset.configure(shuffle=shuffle, is_evaluation=True)
        if is_pipeline(training):
            training.hold_out(evaluation.dataset)
    elif is_pipeline(training):
        training.follow_split()
    if evaluation.collate is None and program.collate is not None:
        evaluation = replace(evaluation, collate=InheritedCollate(program, program.collate, batch))
    return replace(program, evaluate=evaluation)


def may_differ_from_release(program: Program, batch: int) -> bool:
    """Return whether 0.3.0 may have evaluated other samples. The probe and the data digest cover only training."""
    evaluation = program.evaluate
    if evaluation is None:
        return False
    length = len(evaluation.dataset)
    had_dropped_samples = program.drop_remainder and length > batch and length % batch > 0
    is_unmixed = isinstance(evaluation.collate, InheritedCollate) and evaluation.collate.is_unmixed
    if had_dropped_samples or is_unmixed:
        return True
    return is_pipeline(evaluation.dataset) and evaluation.dataset.selects_rows


def list_data_notes(program: Program, feed: Feed, batch: int) -> list[Reason]:
    """Return the notes about the training data, which `feed` reads, and about the evaluation's."""
    feeds = [feed]
    notes = []
    evaluation = program.evaluate
    if evaluation is not None:
        feeds.append(Feed(evaluation.dataset, program, 0, training=False))
        if isinstance(evaluation.collate, InheritedCollate):
            notes += evaluation.collate.decision[1]
    for each in feeds:
        if each.column_notes is None:
            with nullcontext() if each.is_plain else preserving_generators():
                each.fetch(np.arange(min(batch, each.length)), 0)
        notes += each.column_notes or []
        if is_pipeline(each.dataset):
            notes += each.dataset.list_notes()
    return list(dict.fromkeys(notes))
