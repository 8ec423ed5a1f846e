"""The fields of `Params` that are options, with one module for each section of the command's help."""
