"""The conformance check: compares a job's first steps with plain MindSpore (docs/decisions/reproducibility.md).

A check has four parts, and training continues while the reference runs:

- budget.py decides from the model's size whether whole passes or single blocks are compared.
- recorder.py wraps the rank's executor during the first steps in each layout. It stores the weights, the keys of the
  random numbers, and sketches of the outputs, gradients and updates (recordings.py).
- checker.py starts the reference process on one rank. There, survey.py reads the job's data, and reference/ builds the
  program again and repeats the recorded work in plain MindSpore. An elastic script uses script_reference/ instead.
- The verdict goes to the job's storage, so that a restart does not repeat the check. Jobs do not share verdicts,
  because `build` can read files and packages that no digest covers.

The reference must not import the executors, because it would then repeat their mistakes.
"""
