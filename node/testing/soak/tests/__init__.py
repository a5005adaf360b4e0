"""Shows that the checks of the soak test fail when they should."""
