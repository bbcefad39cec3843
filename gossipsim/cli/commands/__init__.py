"""The commands of `gossipsim`, one module per panel of `--help`. Heavy modules are imported inside functions."""
