"""Checked nodes of a graph, compared with checks on the whole graph and with a split by hand."""
