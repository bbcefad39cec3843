"""The engine "stacked": one forward and backward pass for many nodes."""
