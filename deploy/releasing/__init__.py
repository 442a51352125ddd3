"""The modules of `deploy/release`."""
