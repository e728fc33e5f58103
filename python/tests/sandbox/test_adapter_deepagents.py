"""The deepagents back end, under LangChain's own suite and in a real agent loop."""

import asyncio
import inspect
import os
import shutil

import deepagents
import pytest
from deepagents import create_deep_agent
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langchain_tests.integration_tests import SandboxIntegrationTests
from sandbox_support import CONFIG, make_project, run_example

from nexusfs import Sandbox
from nexusfs.adapters.deepagents import NexusBackend, create_backend

IS_0_6 = deepagents.__version__.startswith("0.6.")


class WithRelativeMatches(NexusBackend):
    """LangChain's suite expects the relative paths of deepagents 0.6."""

    def glob(self, pattern, path=None):
        found = super().glob(pattern, path)
        for match in found.matches or ():
            match["path"] = os.path.relpath(match["path"], path)
        return found


class TestLangChainSuite(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    @classmethod
    def sandbox(cls, home):
        project = make_project(home / "suite")
        with Sandbox(project, network=False, env={"PATH": "/tmp:/usr/bin:/bin"}) as box:
            # The suite also calls Python by this name.
            box.exec("ln -s /usr/bin/python3 /tmp/python").check()
            yield NexusBackend(box) if IS_0_6 else WithRelativeMatches(box)
        shutil.rmtree(project)


# The suite leaves it to its user to run its coroutines.
for _, case in inspect.getmembers(TestLangChainSuite, inspect.iscoroutinefunction):
    pytest.mark.asyncio(case)

if not IS_0_6:
    for name in "test_glob_with_directories", "test_write_existing_file_fails":
        reason = "deepagents 0.7 has changed this, and test_write_and_glob_follow_the_release covers it"
        pytest.mark.xfail(reason=reason, strict=True)(getattr(TestLangChainSuite, name))


def test_write_and_glob_follow_the_release(box):
    backend = NexusBackend(box)
    box.exec("mkdir -p /tmp/release/dir; printf old >/tmp/release/file").check()
    backend.write("/tmp/release/file", "new")
    found = sorted(match["path"] for match in backend.glob("*", "/tmp/release").matches)
    expected = ("old", ["dir", "file"]) if IS_0_6 else ("new", ["/tmp/release/file"])
    assert (box.read_text("/tmp/release/file"), found) == expected


class ScriptedModel(GenericFakeChatModel):
    def bind_tools(self, tools, **_):
        return self


def scripted(*calls):
    turns = [AIMessage("", tool_calls=[{"name": n, "args": a, "id": f"call{i}"}]) for i, (n, a) in enumerate(calls)]
    return ScriptedModel(messages=iter([*turns, AIMessage("Done")]), disable_streaming=True)


def tool_results(state):
    return [message.text for message in state["messages"] if isinstance(message, ToolMessage)]


def test_the_guides_agent_works_under_the_rules_and_is_undone(project):
    model = scripted(
        ("execute", {"command": "cat .env"}),
        ("read_file", {"file_path": f"{project}/.env"}),
        ("read_file", {"file_path": f"{project}/config.toml"}),
        ("edit_file", {"file_path": f"{project}/config.toml", "old_string": "8080", "new_string": "80"}),
    )
    names = run_example("deepagents", model=model)
    executed, hidden, shown, _ = tool_results(names["state"])
    assert "No such file" in executed
    assert "not_found" in hidden
    assert CONFIG.strip() in shown
    assert (project / "config.toml").read_text() == "port = 80\n"
    names["box"].undo()
    assert (project / "config.toml").read_text() == CONFIG


def test_an_asynchronous_agent_can_read_a_long_result_later(box):
    model = scripted(
        ("execute", {"command": "seq 100000"}),
        ("execute", {"command": "grep -rhx 54321 /tmp/deepagents"}),
        ("write_file", {"file_path": f"{box.project}/new/.env", "content": ""}),
    )
    agent = create_deep_agent(model, backend=create_backend(box.aio))
    long, found, refused = tool_results(asyncio.run(agent.ainvoke({"messages": ["Count"]})))
    assert "/tmp/deepagents/large_tool_results/" in long
    assert found.startswith("54321\n")
    assert "permission_denied" in refused


def test_the_model_learns_why_a_command_was_ended(box):
    backend = NexusBackend(box, timeout=1)
    response = backend.execute("sleep 600")
    assert (response.exit_code, response.output.strip()) == (124, "The command was killed at its timeout of 1 s.")
    assert backend.execute("true", timeout=0).exit_code == 0
    assert backend.execute("#" * (1 << 20) + "\necho long").output == "long\n"


def test_searches_start_in_the_project_and_return_absolute_paths(box):
    calls = [
        ("glob", {"pattern": "**/*.toml"}),
        ("glob", {"pattern": "*.toml", "path": "."}),
        ("glob", {"pattern": f"{box.project}/*.toml"}),
        ("grep", {"pattern": "8080"}),
    ]
    blocking, asynchronous = (create_deep_agent(scripted(*calls), backend=create_backend(box)) for _ in range(2))
    for state in blocking.invoke({"messages": ["Find"]}), asyncio.run(asynchronous.ainvoke({"messages": ["Find"]})):
        assert [found.strip('["]') for found in tool_results(state)] == [f"{box.project}/config.toml"] * len(calls)


def test_a_dot_lists_the_project(box):
    agent = create_deep_agent(scripted(("ls", {"path": "."})), backend=create_backend(box))
    assert "config.toml" in tool_results(agent.invoke({"messages": ["List"]}))[0]


def test_a_failed_search_is_no_shorter_result(project):
    with Sandbox(project, env={"PATH": "/tmp:/usr/bin:/bin"}) as box:
        box.exec("ln -s /bin/false /tmp/python3; yes $(seq 9999) | head -c 20M >/tmp/large").check()
        backend = NexusBackend(box)
        for result in backend.ls("/tmp"), backend.glob("*"), asyncio.run(backend.aglob("*")):
            assert result.error
        for result in backend.grep("1", "/missing"), backend.glob("*", "/missing"):
            assert "No such file" in result.error
        assert "too many" in (backend.grep("1", "/tmp/large").error or "")
