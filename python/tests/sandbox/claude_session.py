"""Runs Claude Code against a scripted model on the loopback interface. `run_isolated` starts this script."""

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path

import sandbox_support as support
from claude_agent_sdk import (
    ClaudeAgentOptions,
    ClaudeSDKClient,
    HookMatcher,
    InMemorySessionStore,
)

from nexusfs import NexusError, connect
from nexusfs.adapters.claude import ClaudeSandbox

sys.path.append(str(support.REPOSITORY / "integration/suites/agents"))
from model_server import ANTHROPIC, ModelServer, ToolCall

FIRST = [ToolCall("Bash", {"command": "cat .env; printenv GREETING; echo 'port = 80' >config.toml"})]


class Model(ModelServer):
    """Goes on with further calls after the guide's second prompt."""

    def answer(self, request):
        write = ToolCall("Write", {"file_path": str(Path.home() / "src/app/notes"), "content": "tidy"})
        second = [ToolCall("Bash", {"command": "rm config.toml && echo removed-$?"}), write]
        self.calls = FIRST + second if "Tidy up" in json.dumps(request["messages"]) else FIRST
        return super().answer(request)

    def results(self):
        return [str(result["content"]) for result in ANTHROPIC.results(self.turns[-1])]


def the_guides_second_prompt_is_undone(project, model):
    support.run_example("Claude Agent SDK")
    read, removed, written = model.results()
    assert ".env: No such file" in read, read
    assert "removed-0" in removed, removed
    assert "created" in written, written
    assert sorted(os.listdir(project)) == [".env", "config.toml"]
    assert (project / "config.toml").read_text() == "port = 80\n"


async def ask(client, prompt):
    await client.query(prompt)
    return [message async for message in client.receive_response()]


async def options_are_kept_and_a_failed_checkpoint_blocks_the_prompt(project, model):
    seen = []

    async def own_hook(event, _tool_use, _context):
        seen.append(event["prompt"])
        return {}

    async def fail(_label):
        raise NexusError("the disk is full")

    hooks = {"UserPromptSubmit": [HookMatcher(hooks=[own_hook])]}
    own = ClaudeAgentOptions(allowed_tools=["Bash"], env={"GREETING": "it's $me"}, hooks=hooks)
    async with ClaudeSandbox(project) as box, ClaudeSDKClient(box.options(own)) as client:
        await ask(client, "Greet")
        assert "it's $me" in model.results()[0], model.results()
        assert [(prompt.text, prompt.checkpoint) for prompt in box.prompts] == [("Greet", 1)]
        assert seen == ["Greet"]
        steps = await box.timeline()
        assert [step.cause for step in steps if step.label] == ["checkpoint"], steps
        await ask(client, "Go on")
        assert "has denied" in json.dumps(model.turns[-1]), "the preset's hook still tells the model about .env"

        model.turns.clear()
        box.checkpoint = fail
        messages = await ask(client, "Greet again")
        assert not model.turns
        assert "the disk is full" in str(messages), messages


async def a_session_is_resumed_from_a_store_and_goes_on_there(project, model):
    store = InMemorySessionStore()
    session = None
    prompts = ["Remember apples", "Remember pears", "Remember plums"]
    # The login of a subscription is in the home directory, which the resumed session has to find.
    del os.environ["ANTHROPIC_API_KEY"]
    login = {"accessToken": "scripted", "refreshToken": "scripted", "expiresAt": 1 << 42, "scopes": ["user:inference"]}
    (Path.home() / ".claude/.credentials.json").write_text(json.dumps({"claudeAiOauth": login}))
    for prompt in prompts:
        options = ClaudeAgentOptions(allowed_tools=["Bash"], session_store=store, resume=session)
        async with ClaudeSandbox(project) as box, ClaudeSDKClient(box.options(options)) as client:
            session = (await ask(client, prompt))[-1].session_id
        shutil.rmtree(Path.home() / ".claude/projects")
    assert [prompt for prompt in prompts if prompt in json.dumps(model.turns[-1])] == prompts


async def a_session_works_in_a_workspace_and_is_resumed_from_a_store(model):
    store = InMemorySessionStore()
    session = None
    with support.serving(Path.home() / "server") as server, connect(server.address, server.token) as hub:
        hub.mkdir("app")
        workspace = hub.create_workspace("app", "task")
        rules = {"server": server.address, "token": workspace.create_token("worker")}
        for prompt in "Remember apples", "Remember pears":
            options = ClaudeAgentOptions(allowed_tools=["Bash"], session_store=store, resume=session)
            async with ClaudeSandbox(**rules) as box:
                await box.exec("rm -rf ~/.claude/projects/*/*")
                async with ClaudeSDKClient(box.options(options)) as client:
                    session = (await ask(client, prompt))[-1].session_id
            assert "no step" not in str(box.summary.notes), box.summary
        stored = await store.load({"project_key": box.project.replace("/", "-"), "session_id": session})
        for seen in json.dumps(stored), json.dumps(model.turns[-1]):
            assert "apples" in seen and "pears" in seen
        assert "+port = 80" in str(workspace.diff())

        async with ClaudeSandbox("app", server=server.address, token=server.token) as box:
            async with ClaudeSDKClient(box.options(ClaudeAgentOptions(allowed_tools=["Bash"]))) as client:
                await ask(client, "Change the live files")
            assert hub.listdir("app") == ["config.toml"]
            await box.undo(to=box.prompts[0].checkpoint)
        assert hub.listdir("app") == []


def main() -> None:
    project = support.make_project(Path.home() / "src/app")
    model = Model(ANTHROPIC, [])
    os.environ.update(ANTHROPIC_API_KEY="scripted", ANTHROPIC_BASE_URL=f"http://127.0.0.1:{model.server_port}")
    preset = Path.home() / ".config/nexus/presets/claude.toml"
    preset.parent.mkdir(parents=True)
    preset.write_text(f"allow_local = [{model.server_port}]\n")
    if sys.argv[1:] == ["server"]:
        asyncio.run(a_session_works_in_a_workspace_and_is_resumed_from_a_store(model))
        return
    the_guides_second_prompt_is_undone(project, model)
    asyncio.run(options_are_kept_and_a_failed_checkpoint_blocks_the_prompt(project, model))
    asyncio.run(a_session_is_resumed_from_a_store_and_goes_on_there(project, model))


if __name__ == "__main__":
    main()
