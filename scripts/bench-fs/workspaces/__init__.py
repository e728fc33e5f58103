"""`scripts/bench --remote workspaces`: measures branches that are mounted through a server."""
