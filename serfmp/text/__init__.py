"""Reads and writes text for people: durations, addresses, filters, objects of configuration files. Pure."""
