"""Sandboxes for agent frameworks. Each module needs the extra that installs its framework."""
