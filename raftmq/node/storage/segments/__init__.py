"""Keeps the older entries of each log in files of that log alone. The README of ``storage`` describes the design."""
