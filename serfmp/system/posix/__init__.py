"""The back end for macOS, and for Linux where `linux` has no module. It uses only what POSIX and psutil offer."""
