"""Prints what a program may rely on in the installed package `nexusfs`, one fact on a line.

usage: list_python_api.py     with all extras installed

A later release may print more lines, but none may go. So a function's required parameters are on one line, which a
further one would change.
"""

import ast
import importlib
import importlib.metadata
import inspect
import pkgutil
import sys
import textwrap
import typing
from collections.abc import Callable, Iterator
from inspect import Parameter
from types import ModuleType

import nexusfs

SPECIAL_METHODS = {f"__{name}__" for name in ("init", "enter", "exit", "aenter", "aexit", "iter", "aiter", "anext")}
# Their constructors take private objects, so no program can call them.
NOT_CONSTRUCTED = {"AsyncProcess", "Fs", "RawFile", "Tree"}


def is_own(value: object) -> bool:
    return getattr(value, "__module__", "").split(".")[0] == "nexusfs"


def function_facts(path: str, function: Callable[..., object]) -> Iterator[str]:
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    yield f"{path} is {'asynchronous' if is_async else 'blocking'}"
    required = []
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        name = parameter.name
        if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            yield f"{path} takes {parameter.kind.description} arguments"
            continue
        if name == "self":
            continue
        if parameter.kind != Parameter.KEYWORD_ONLY:
            yield f"{path} takes {name} at position {position}"
        if parameter.kind != Parameter.POSITIONAL_ONLY:
            yield f"{path} takes {name} by keyword"
        if parameter.default is Parameter.empty:
            required.append(name)
        elif isinstance(parameter.default, bool | int | float | str | bytes | tuple | None):
            yield f"{path} has the default {name}={parameter.default!r}"
    yield f"{path} requires {required}"


def attributes(owner: type) -> Iterator[str]:
    """The names that a class declares, or assigns to `self`."""
    yield from inspect.get_annotations(owner)
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(owner)))):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            yield node.attr


def class_facts(path: str, cls: type) -> Iterator[str]:
    if typing.is_typeddict(cls):
        yield from (f"{path} has the key {key}" for key in cls.__annotations__)
        yield f"{path} requires {sorted(cls.__required_keys__)}"
        return
    for base in cls.__mro__[1:-1]:
        # What the bases of another package inherit is that package's promise.
        is_promised = is_own(base) or base in cls.__bases__ or base.__module__ == "builtins"
        if is_promised and not base.__name__.startswith("_"):
            yield f"{path} is a {base.__name__}"
    for owner in filter(is_own, cls.__mro__):
        for name in [*vars(owner), *attributes(owner)]:
            if name == "__init__" and cls.__name__ in NOT_CONSTRUCTED:
                continue
            member = getattr(cls, name, None)
            if inspect.isroutine(member) and is_own(member) and (name[0] != "_" or name in SPECIAL_METHODS):
                yield from function_facts(f"{path}.{name}", member)
            elif not name.startswith("_"):
                yield f"{path}.{name} is an attribute"


def public_names(module: ModuleType) -> list[str]:
    """Without `__all__`, a module's classes are public, and its functions are not."""
    if hasattr(module, "__all__"):
        return module.__all__
    classes = inspect.getmembers(module, inspect.isclass)
    return [name for name, cls in classes if cls.__module__ == module.__name__ and not name.startswith("_")]


def facts() -> Iterator[str]:
    distribution = importlib.metadata.distribution("nexusfs")
    yield from (f"the extra {extra}" for extra in distribution.metadata.get_all("Provides-Extra"))
    yield from (f"the entry point {point.group} {point.name}" for point in distribution.entry_points)
    names = ["nexusfs", *(found.name for found in pkgutil.walk_packages(nexusfs.__path__, "nexusfs."))]
    first_paths = {}
    for module in (importlib.import_module(name) for name in names if "._" not in name):
        for name in public_names(module):
            path = f"{module.__name__}.{name}"
            value = getattr(module, name)
            if id(value) in first_paths:
                yield f"{path} is {first_paths[id(value)]}"
                continue
            first_paths[id(value)] = path
            yield f"{path} exists"
            if inspect.isclass(value):
                yield from class_facts(path, value)
            elif callable(value):
                yield from function_facts(path, value)


if __name__ == "__main__":
    sys.stdout.writelines(f"{fact}\n" for fact in sorted(set(facts())))
