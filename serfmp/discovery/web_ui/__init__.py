"""The web UI: `files` serves the front end in `static`, which only lays out what the other modules supply."""
