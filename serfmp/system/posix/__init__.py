"""Portable implementations based on POSIX calls and psutil, used on macOS and as the fallback on Linux."""
