"""One outage for each test, with default timeouts. The tests mostly wait, so they run side by side."""
