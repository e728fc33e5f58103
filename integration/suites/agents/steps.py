"""Has a real coding agent answer three prompts in one run, and compares each step with a copy taken at that moment.

usage: steps.py AGENT NEXUS_FUSE NPM_PREFIX SCRATCH     as root

The variable DRIVER says how the prompts reach the agent (see DRIVERS), and SITE is `tracked` or `volume`. The machine
is that of presets.py.
"""

import json
import os
import shlex
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from model_server import Json, ModelServer, ToolCall
from presets import AGENTS, ENVIRONMENT, HOME, PROJECT, check, files_below, main, run

TIMEOUT_SECONDS = 900
# Each prompt, with the command that the model answers it with.
PROMPTS = {
    "Add retries to the client": "echo retries >>client.txt; mkdir docs; echo guide >docs/guide.txt",
    'Clean up "old" files, and $(no) others': "rm old.txt; mv docs manual; sed -i s/client/caller/ client.txt",
    "Übersetze das Handbuch": "echo Anleitung >manual/guide.txt; rm greeting.txt; cat .netrc; true",
}
# What the user's own hook tells the model.
OWN_CONTEXT = "context-of-the-owners-hook"


class Driver:
    """One run of an agent, with pipes to its standard streams."""

    def __init__(self, name: str, model: ModelServer) -> None:
        self.agent = AGENTS[name]
        url = f"http://127.0.0.1:{model.server_port}"
        sandbox = ["nexus-fuse", "run", "--preset", name, "--allow-local", str(model.server_port)]
        sandbox += ["--env", f"{self.agent.url_variable}={url}", "--"]
        program = [name, *(argument.format(url=url) for argument in self.agent.arguments)]
        self.process = subprocess.Popen(
            sandbox + self.command(program),
            cwd=PROJECT,
            env=ENVIRONMENT | {self.agent.key_variable: "dummy-key", "GEMINI_CLI_TRUST_WORKSPACE": "true"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
        )

    def command(self, program: Sequence[str]) -> list[str]:
        raise NotImplementedError

    def ask(self, prompt: str) -> None:
        """Returns when the agent has answered."""
        raise NotImplementedError

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def receive(self) -> str:
        assert self.process.stdout
        line: str = self.process.stdout.readline()
        check(line, "the run has ended early")
        return line

    def close(self) -> None:
        self.process.communicate()
        check(self.process.returncode == 0, f"the run exited with {self.process.returncode}")


class Shell(Driver):
    """A shell starts the agent for each prompt, and has it resume the conversation."""

    resumes_at_once = False

    def command(self, program: Sequence[str]) -> list[str]:
        if program[0] == "codex":
            # The preset gives its arguments only to a program that it starts itself.
            program = [*program, "-c", "sandbox_mode=danger-full-access"]
        start, resume = (
            f'{shlex.join([*program, *arguments])} "$prompt" </dev/null >/dev/null; echo answered'
            for arguments in (self.agent.resume if self.resumes_at_once else self.agent.start, self.agent.resume)
        )
        return ["sh", "-ec", f"read -r prompt; {start}; while read -r prompt; do {resume}; done"]

    def ask(self, prompt: str) -> None:
        self.send(prompt)
        self.receive()


class ResumingShell(Shell):
    """Goes on with the conversation of an earlier run."""

    resumes_at_once = True


class Stream(Driver):
    """One process of Claude Code reads all prompts."""

    def command(self, program: Sequence[str]) -> list[str]:
        return [*program, "--print", "--verbose", "--input-format=stream-json", "--output-format=stream-json"]

    def ask(self, prompt: str) -> None:
        self.send(json.dumps({"type": "user", "message": {"role": "user", "content": prompt}}))
        while json.loads(self.receive())["type"] != "result":
            pass


class Editor(Driver):
    """A client of the Agent Client Protocol that offers its files and terminal, and fails if they are used."""

    def __init__(self, name: str, model: ModelServer) -> None:
        super().__init__(name, model)
        self.last_id = 0
        offer = {"fs": {"readTextFile": True, "writeTextFile": True}, "terminal": True}
        self.call("initialize", {"protocolVersion": 1, "clientCapabilities": offer})
        self.session = self.call("session/new", {"cwd": str(PROJECT), "mcpServers": []})["sessionId"]

    def command(self, program: Sequence[str]) -> list[str]:
        return [*program, "--acp"]

    def ask(self, prompt: str) -> None:
        self.call("session/prompt", {"sessionId": self.session, "prompt": [{"type": "text", "text": prompt}]})

    def call(self, method: str, params: Json) -> Json:
        self.last_id += 1
        self.send(json.dumps({"jsonrpc": "2.0", "id": self.last_id, "method": method, "params": params}))
        while "method" in (message := json.loads(self.receive())):
            check(message["method"] == "session/update", f"the agent has called the editor: {message}")
        check("result" in message, f"{method} failed: {message}")
        return dict(message["result"])


DRIVERS: dict[str, type[Driver]] = {"shell": Shell, "stream": Stream, "editor": Editor}


def add_own_hook(name: str) -> None:
    """Gives the user a hook for the event that the preset uses too."""
    event = "BeforeAgent" if name == "gemini" else "UserPromptSubmit"
    output = {"hookSpecificOutput": {"hookEventName": event, "additionalContext": OWN_CONTEXT}}
    command = f"cat >/dev/null; echo '{json.dumps(output)}'"
    for relative, text in AGENTS[name].home_before.items():
        path = HOME / relative
        path.parent.mkdir(exist_ok=True)
        if path.suffix == ".toml":
            path.write_text(f'[[hooks.{event}]]\nhooks = [{{ type = "command", command = {json.dumps(command)} }}]\n')
        else:
            hooks = {event: [{"hooks": [{"type": "command", "command": command}]}]}
            path.write_text(json.dumps(json.loads(text) | {"hooks": hooks}))


def undo(step: int, copy: dict[Path, bytes | None]) -> None:
    run(["nexus-fuse", "undo", "--step", str(step)])
    differences = copy.items() ^ files_below(PROJECT).items()
    check(not differences, f"after the undo of step {step}, these differ from the copy: {differences}")


def check_steps(name: str) -> None:
    for file in ("client.txt", "old.txt", ".netrc"):
        (PROJECT / file).write_text(f"{file}\n")
    run(["git", "init", "--quiet"])
    write, shell = AGENTS[name].calls
    calls = [write]
    model = ModelServer(AGENTS[name].api, calls)
    driver = DRIVERS[os.environ["DRIVER"]](name, model)
    copies = []
    for prompt, command in PROMPTS.items():
        copies.append(files_below(PROJECT))
        calls.append(ToolCall(shell.name, dict.fromkeys(shell.arguments, command)))
        driver.ask(prompt)
        check(files_below(PROJECT) != copies[-1], f"{command} changed nothing: {model.api.results(model.turns[-1])}")
    check(PROJECT / "greeting.txt" in copies[1], "the agent's own tool wrote no file")
    # Codex skips the user's hook, which has not been reviewed. It must not displace the preset's either.
    check(name == "codex" or OWN_CONTEXT in json.dumps(model.turns[-1]), "the user's own hook did not run")

    steps = json.loads(run(["nexus-fuse", "timeline", "--json"]))["steps"]
    check([(step["step"], step["label"]) for step in steps] == list(enumerate(PROMPTS, 1)), f"wrong steps: {steps}")
    undo(3, copies[2])
    driver.ask("What has happened?")
    for news in ("has undone changes", '"manual/guide.txt"', '".netrc": denied'):
        check(json.dumps(news)[1:-1] in json.dumps(model.turns[-1]), f"the model was not told: {news}")
    driver.close()
    undo(2, copies[1])
    undo(1, copies[0])
    if isinstance(driver, Shell):
        driver = ResumingShell(name, model)
        driver.ask("And since then?")
        driver.close()
        check('\\"old.txt\\"' in json.dumps(model.turns[-1]), "the resumed conversation was not told of the undos")


def test(name: str) -> None:
    signal.signal(signal.SIGALRM, lambda *_: check(False, f"no result after {TIMEOUT_SECONDS} s"))
    signal.alarm(TIMEOUT_SECONDS)
    add_own_hook(name)
    is_in_volume = os.environ["SITE"] == "volume"
    if is_in_volume:
        subprocess.run(["nexus-fuse", "mount", PROJECT], env=ENVIRONMENT, check=True)
    check_steps(name)
    for relative in AGENTS[name].home_before:
        check("nexus-prompt" not in (HOME / relative).read_text(), f"the preset's hook has reached {relative}")
    if is_in_volume:
        subprocess.run(["nexus-fuse", "umount", PROJECT], env=ENVIRONMENT, check=True)


if __name__ == "__main__":
    main(test)
