"""The benchmark that writes the tables of docs/performance.md. `scripts/bench` starts it."""
