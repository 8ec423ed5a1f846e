"""The scoreboard: `rows` declares the rows, and each measurement is a module with a `measure` function."""
