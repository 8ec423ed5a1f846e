"""Model building and execution. The only package that compiles and runs MindSpore graphs."""
