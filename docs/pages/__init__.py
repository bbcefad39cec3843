"""One module for each page that docs/generate.py writes. `text` has what they share."""
