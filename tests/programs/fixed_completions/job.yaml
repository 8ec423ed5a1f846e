name: fixed-completions
program: program:build
