"""Plots with matplotlib: of an experiment, a topology, a partition, benchmarks, and a run as a film.

Entrances
    draw              all plots of a report
    workers           divides them among processes
    user_axes         `Results.plot`
    custom            the `figures` of an experiment
    opening           the first figure with targets or a budget

Charts, which the report and `Results.plot` share
    chart             a figure before it has axes
    curve_chart       a metric over a counter
    final_values      final values over a setting
    frontier          final values over a cost
    graph_properties  final values over a property of the graph

Marks
    lines             computes lines
    compose           draws them, with fits and references
    dots              a dot per seed
    levels            horizontal lines for baselines
    remarks           seeds without a value
    theory            the decay of the consensus error

Layout
    frame             panels and legend in the report
    user_frame        the same in the user's style
    overlay           keeps what is already on the user's axes
    axes              scales, limits and ticks
    names             fits names into their space
    settings          fonts, sizes and files
    saving            saves a figure as PNG, PDF and SVG

Other pictures
    topology          graphs
    partition         the data of each node
    animation         a run as a film
    benchmarks        the figures of `gossipsim bench`
"""
