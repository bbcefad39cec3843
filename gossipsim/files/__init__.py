"""Input files of users, as saved by spreadsheets, pandas, numpy, R or an editor.

- :mod:`gossipsim.files.paths` finds and decompresses a file.
- :mod:`gossipsim.files.text_table` reads any text table, with :mod:`gossipsim.files.numbers` for matrices.
- :mod:`gossipsim.files.tables` reads samples in any format.
- :mod:`gossipsim.files.column_roles` selects their features.
- :mod:`gossipsim.files.idx` reads images in MNIST's format.
"""
