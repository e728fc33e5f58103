"""The Claude Agent SDK with its real Claude Code."""

from sandbox_support import run_isolated


def test_each_prompt_has_a_checkpoint_that_covers_bash(scratch):
    run_isolated("claude_session.py", scratch)


def test_it_works_on_the_files_of_a_server(scratch):
    run_isolated("claude_session.py", scratch, "server")
