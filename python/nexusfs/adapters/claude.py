"""A sandbox for the Claude Agent SDK, with a checkpoint before each prompt.

The SDK's own checkpoints cover only its editing tools. Here Claude Code itself runs in the sandbox, so a checkpoint
also covers what Bash and sub-agents change.
"""

from __future__ import annotations

import dataclasses
import os
import re
import shlex
import shutil
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import TYPE_CHECKING, cast

import claude_agent_sdk
from claude_agent_sdk import (
    ClaudeAgentOptions,
    HookContext,
    HookInput,
    HookJSONOutput,
    HookMatcher,
    SessionKey,
    SessionListSubkeysKey,
    SessionStore,
    SessionStoreEntry,
)

from nexusfs.errors import from_code
from nexusfs.sandbox import AsyncSandbox, Rules
from nexusfs.sandbox._async import DEFAULT_TOP
from nexusfs.sandbox._rules import StrPath, as_list, host_path

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["ClaudeSandbox", "Prompt"]

# Where a server's files go if they would hide Claude Code itself.
_OTHER_TOP = "/workspace"

# The SDK tells Claude Code about the session through variables of its own. Only names go on the command line.
_LAUNCHER = r"""#!/bin/sh
store_flags=
{prepare}
exec {exec} $store_flags $(env | sed -n 's/^\(CLAUDE_\(CODE\|AGENT_SDK\)_[A-Z0-9_]*\)=.*/--env=\1/p') -- {cli} "$@"
"""

# The SDK mirrors into a session store only the transcripts below CLAUDE_CONFIG_DIR. To resume, it points that at a
# temporary directory of the host. The sandbox gets one at the same path, with only the transcripts from the host.
_PREPARE_FOR_STORE = r"""
if [ -n "$CLAUDE_CONFIG_DIR" ]; then
    store_flags="--env=CLAUDE_CONFIG_DIR --env=CLAUDE_SECURESTORAGE_CONFIG_DIR{login}"
    case $CLAUDE_CONFIG_DIR in
    */claude-resume-*) tar -C "$CLAUDE_CONFIG_DIR" -cf - projects ;;
    *) tar -cf - -T /dev/null ;;
    esac | {exec} -- sh -ec {script} "$CLAUDE_CONFIG_DIR" {arguments} >&2 || {{
        echo "cannot create $CLAUDE_CONFIG_DIR in the sandbox: set TMPDIR to /tmp, or add its parent to write" >&2
        exit 125
    }}
fi
"""
_MAKE_CONFIG_DIR = r"""
if [ -w "$0" ]; then exec cat >/dev/null; fi
mkdir -p "$0/projects"
cd "$0"
tar --no-same-owner -xf -
for stored in projects/*; do
    if [ -n "$2" ] && [ -d "$stored" ] && [ ! -e "projects/$2" ]; then mv "$stored" "projects/$2"; fi
done
for entry in "${1:-$HOME/.claude}"/*; do
    if [ -e "$entry" ] && [ ! -e "${entry##*/}" ]; then ln -s "$entry" .; fi
done
if [ -f "${1:-$HOME}/.claude.json" ]; then cp "${1:-$HOME}/.claude.json" .; fi
"""


@dataclasses.dataclass(frozen=True)
class Prompt:
    """A prompt, and the checkpoint from just before it."""

    text: str
    session_id: str
    checkpoint: int


def _project_key(directory: str) -> str:
    """Claude Code's name for a directory of the sandbox. The SDK's own function would follow this machine's links."""
    return re.sub("[^A-Za-z0-9]", "-", os.path.normpath(directory))


class _StoreOfProject:
    """Finds sessions under the directory in which Claude Code works. The SDK asks for them by a local one."""

    def __init__(self, store: SessionStore, project_key: str) -> None:
        self._store = store
        self._project_key = project_key

    async def append(self, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
        await self._store.append(key, entries)

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        return await self._store.load({**key, "project_key": self._project_key})

    async def list_subkeys(self, key: SessionListSubkeysKey) -> list[str]:
        # A store need not have this method.
        if hasattr(self._store, "list_subkeys"):
            with suppress(NotImplementedError):
                return await self._store.list_subkeys({**key, "project_key": self._project_key})
        return []


class ClaudeSandbox(AsyncSandbox):
    """An `AsyncSandbox` under the preset `claude`, unless the rules name another.

    `cli_path` is Claude Code's program. The default is the one that comes with the SDK, or else the one on PATH.
    """

    def __init__(self, project: StrPath = ".", *, cli_path: StrPath | None = None, **rules: Unpack[Rules]) -> None:
        self._cli = os.path.realpath(host_path(cli_path or _find_cli()))
        rules.setdefault("preset", "claude")
        rules["read"] = [*as_list(rules.get("read") or ()), self._cli]
        if rules.get("server") and not rules.get("at") and Path(self._cli).is_relative_to(DEFAULT_TOP):
            rules["at"] = _OTHER_TOP
        super().__init__(project, **rules)
        if self._top and Path(self._cli).is_relative_to(self._top):
            raise ValueError(f"the server's files at {self._top} would hide {self._cli}: give another path as at")
        self.prompts: list[Prompt] = []
        """The prompts so far, oldest first."""
        self._launchers: dict[str, FileIO] = {}

    def options(self, options: ClaudeAgentOptions | None = None) -> ClaudeAgentOptions:
        """Returns a copy of the SDK's options that starts Claude Code in this sandbox, and has the hook."""
        options = options or ClaudeAgentOptions()
        if options.cli_path is not None:
            raise ValueError("give cli_path to ClaudeSandbox, which must show that program to the sandbox")
        hooks = dict(options.hooks or {})
        # A workspace of a server has no checkpoints.
        if self.run is not None:
            hooks["UserPromptSubmit"] = [HookMatcher(hooks=[self._before_prompt]), *hooks.get("UserPromptSubmit", [])]
        cwd = self._inside(options.cwd) if options.cwd else self.project
        options = dataclasses.replace(options, cli_path=self._launcher(options, cwd), cwd=cwd, hooks=hooks)
        if self._top is None:
            return options
        # The SDK starts the launcher in `cwd`, which this machine lacks.
        options.cwd = None
        if options.session_store is not None:
            if options.continue_conversation and options.resume is None:
                raise ValueError(f"the store's last session in {cwd} may be another workspace's: name one with resume")
            options.session_store = cast(SessionStore, _StoreOfProject(options.session_store, _project_key(cwd)))
        return options

    def _launcher(self, options: ClaudeAgentOptions, cwd: str) -> str:
        """The SDK takes a program without arguments. This one is in memory, so no crash can leave it behind."""
        # The preset's own hook would begin a second step at each prompt.
        flags = [f"--dir={cwd}", "--env=NEXUS_PROMPT_STEPS=0", *(f"--env={name}" for name in options.env)]
        start = shlex.join([self._command.program, "exec", self._started_name(), *flags])
        prepare = ""
        if options.session_store is not None:
            own = options.env.get("CLAUDE_CONFIG_DIR", "")
            # An empty value selects the login in the sandbox's home directory.
            login = "" if own or "CLAUDE_SECURESTORAGE_CONFIG_DIR" in options.env else "="
            inner = shlex.quote(_MAKE_CONFIG_DIR)
            arguments = shlex.join([own, _project_key(cwd) if self._top else ""])
            prepare = _PREPARE_FOR_STORE.format(exec=start, script=inner, arguments=arguments, login=login)
        script = _LAUNCHER.format(prepare=prepare, exec=start, cli=shlex.quote(self._cli))
        if script not in self._launchers:
            with FileIO(os.memfd_create("claude"), "w") as file:
                file.write(os.fsencode(script))
                # Linux refuses to execute a file that is open for writing.
                self._launchers[script] = FileIO(f"/proc/self/fd/{file.fileno()}")
        return f"/proc/{os.getpid()}/fd/{self._launchers[script].fileno()}"

    async def _before_prompt(self, event: HookInput, _tool_use: str | None, _context: HookContext) -> HookJSONOutput:
        # The notice that a background task has ended is no prompt.
        if event["hook_event_name"] == "UserPromptSubmit" and not event["prompt"].startswith("<task-notification>"):
            try:
                checkpoint = await self.checkpoint(event["prompt"])
                self.prompts.append(Prompt(event["prompt"], event["session_id"], checkpoint))
            except OSError as error:
                # After an exception, Claude Code would go on with a prompt that cannot be undone by itself.
                return {"decision": "block", "reason": f"Nexus cannot make a checkpoint: {error}"}
        return {}

    async def close(self) -> None:
        """Ends the sandbox with all its processes. The options that it has returned no longer work."""
        try:
            await super().close()
        finally:
            while self._launchers:
                self._launchers.popitem()[1].close()


def _find_cli() -> str:
    bundled = Path(claude_agent_sdk.__file__).with_name("_bundled")
    found = shutil.which("claude", path=bundled) or shutil.which("claude")
    if not found:
        raise from_code("not_found", "Claude Code is neither in the SDK nor on PATH", "give its program as cli_path")
    return found
