"""The back end for macOS. It uses only what POSIX and psutil offer, so it also runs on Linux."""
