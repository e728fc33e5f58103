"""`Rules`: the keyword arguments of a sandbox, and the flags of `nexus-fuse run` that they stand for.

Every value is joined to its flag with `=`, so that none can be taken for another flag. The command checks the values.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypedDict

StrPath = str | os.PathLike[str]
Paths = StrPath | Iterable[StrPath]
Texts = str | Iterable[str]


class Rules(TypedDict, total=False):
    """What a sandbox may see, reach and use. One string stands for a list of one, and `None` for the default."""

    preset: str | None
    """Start from this preset's rules, such as `shell`."""
    profile: StrPath | None
    """Read more rules from this TOML file."""
    agent: str | None
    """The name in the log. A new sandbox under the same name ends the access of the earlier one."""
    branch: str | None
    """Work on this branch, which is created if need be. The project stays as it is until `merge`."""
    read: Paths | None
    """Further paths that commands may read."""
    write: Paths | None
    """Further paths that commands may change. Outside the project's volume, no log or undo covers them."""
    plain: Paths | None
    """Paths in the project that commands get directly, without patterns, log or undo."""
    hide: Texts | None
    """Patterns of files that do not exist for commands."""
    read_only: Texts | None
    """Patterns of files that commands cannot change."""
    protect_git: bool
    """Allow only what a commit needs in git repositories."""
    lift: Texts | None
    """Patterns of the preset or profile to drop."""
    env: Mapping[str, str] | None
    """Variables to set."""
    pass_env: Texts | None
    """Names of this program's variables to pass on. Commands can read them. A final `*` stands for any rest."""
    secrets: Texts | None
    """Keys that commands can use at their hosts but not read, each as `NAME@HOST` or `NAME@HOST=SOURCE`."""
    allow_push: Texts | None
    """Branches, such as `agent/*`, that git may push to the project's remote with its secret."""
    mask: Paths | None
    """Dotenv files in the project that commands see with stand-ins for their values."""
    unmask: Texts | None
    """Variables that keep their real values in those files. A final `*` stands for any rest."""
    allow_hosts: Texts | None
    """Hosts that commands may reach. The rest of the network is denied, also if the list is empty."""
    allow_local: Iterable[int] | None
    """Ports of this machine that commands may reach. The rest of the network is denied, also if the list is empty."""
    publish: Iterable[int] | None
    """Ports of the sandbox that this machine may reach. The rest of the network is denied."""
    network: bool | None
    """`False` denies the whole network, and `True` lifts the network rules of the preset or profile."""
    memory: int | str | None
    """The limit on memory, in bytes or as in `4G`."""
    cpus: float | None
    """The limit on processor time, in processors."""
    pids: int | None
    """The limit on processes and threads."""
    quota: int | str | None
    """How much commands may add to the project, in bytes or as in `500M`."""
    lifetime: float | str | None
    """End the sandbox after this time, in seconds or as in `30m`."""
    expire: float | str | None
    """End the sandbox once it has had no command for this long. The default is 8 hours."""
    keep_snapshot: float | str | None
    """How long the run can be undone after its end. The default is 7 days."""
    nested: bool
    """Let commands start sandboxes of their own, which weakens this one."""
    without_landlock: bool
    """Go on with weaker confinement if Linux lacks Landlock."""
    server: str | None
    """Work on the files of this server, or on the workspace of the token. `NEXUS_SERVER` is not a default for it."""
    token: str | None
    """For the server. This and the next two, with their defaults, are those of `nexusfs.connect`."""
    token_file: StrPath | None
    tls_ca: StrPath | None
    at: StrPath | None
    """Where commands see the server's files. The default is `/work`."""
    own_home: bool
    """In a workspace, share the preset's home directory, caches and conversations with no other workspace."""
    options: Texts | None
    """Mount options for the server's files, such as `delegate` and `cache`."""


def as_list(value: Any) -> list[Any]:
    """Returns the items of an iterable. A single string, path or number is one item."""
    return [value] if isinstance(value, str | os.PathLike | int | float) else list(value)


def host_path(path: StrPath) -> str:
    """Expands `~`, and makes the path absolute without resolving its links."""
    if not os.fspath(path):
        raise ValueError("a path cannot be empty")
    expanded = os.path.expanduser(path)
    return expanded if os.path.isabs(expanded) else os.path.join(os.getcwd(), expanded)


def duration(value: float | str) -> str:
    """The command counts in whole seconds."""
    return value if isinstance(value, str) else f"{math.ceil(value)}s"


def env_holders(env: Mapping[str, str]) -> dict[str, str]:
    """Returns variables for `nexus-fuse` that hold these, whose own names might affect it, as `HOME` would."""
    for name in env:
        if not name or "=" in name:
            raise ValueError(f"{name!r} cannot be the name of a variable")
    return {f"NEXUSFS_ENV_{index}": f"{name}={value}" for index, (name, value) in enumerate(env.items())}


def env_flags(env: Mapping[str, str]) -> list[str]:
    """Returns the flags that set variables from `env_holders`. Other users could read values among the arguments."""
    return [f"--env-from={holder}" for holder in env_holders(env)]


def _values(flag: str, convert: Callable[[Any], str] = str) -> Callable[[Any], list[str]]:
    return lambda value: [f"{flag}={convert(item)}" for item in as_list(value)]


def _switch(flag: str) -> Callable[[Any], list[str]]:
    return lambda is_on: [flag] if is_on else []


_FLAGS: dict[str, Callable[[Any], list[str]]] = {
    "preset": _values("--preset"),
    "profile": _values("--profile", host_path),
    "agent": _values("--agent"),
    "branch": _values("--branch"),
    "read": _values("--read", host_path),
    "write": _values("--write", host_path),
    "plain": _values("--plain", os.path.expanduser),
    "hide": _values("--hide"),
    "read_only": _values("--read-only"),
    "protect_git": _switch("--protect-git"),
    "lift": _values("--lift"),
    "env": env_flags,
    "pass_env": _values("--env"),
    "secrets": _values("--secret"),
    "allow_push": _values("--allow-push"),
    "mask": _values("--mask", os.path.expanduser),
    "unmask": _values("--unmask"),
    "allow_hosts": _values("--allow-host"),
    "allow_local": _values("--allow-local"),
    "publish": _values("--publish"),
    "network": lambda is_open: ["--open-network" if is_open else "--no-network"],
    "memory": _values("--memory"),
    "cpus": _values("--cpus"),
    "pids": _values("--pids"),
    "quota": _values("--quota"),
    "lifetime": _values("--timeout", duration),
    "expire": _values("--expire", duration),
    "keep_snapshot": _values("--keep-snapshot", duration),
    "nested": _switch("--nested"),
    "without_landlock": _switch("--without-landlock"),
    "server": _values("--server"),
    # It is in the command's environment.
    "token": lambda _: [],
    "token_file": _values("--token-file", host_path),
    "tls_ca": _values("--tls-ca", host_path),
    "at": _values("--at", os.fspath),
    "own_home": _switch("--own-home"),
    "options": _values("--options"),
}


def flags(rules: Rules) -> list[str]:
    """Returns the flags of `run`."""
    for key in rules:
        if key not in _FLAGS:
            raise TypeError(f"a sandbox has no rule {key!r}: the rules are {', '.join(_FLAGS)}")
    if not rules.get("server") and any(rules.get(key) is not None for key in ("token", "token_file", "tls_ca")):
        raise ValueError("token, token_file and tls_ca need server: without it, the sandbox would change local files")
    given = {key: _FLAGS[key](value) for key, value in rules.items() if value is not None}
    # An empty list has no flag, and without any the network would be open.
    has_empty_list = "allow_hosts" in given or "allow_local" in given
    if has_empty_list and not any(given.get(key) for key in ("allow_hosts", "allow_local", "publish", "network", "secrets")):
        given["network"] = ["--no-network"]
    return [flag for some in given.values() for flag in some]
