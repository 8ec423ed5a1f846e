"""The idioms of generated scripts. The templates refer to the variables that earlier slots define."""
