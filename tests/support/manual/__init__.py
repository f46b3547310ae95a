"""Run the `console` blocks of the manual, and compare the shape of their output."""
