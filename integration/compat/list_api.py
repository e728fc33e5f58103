"""Prints Rust code that uses every public item of some crates, for tests/released_api.

usage: list_api.py CRATE.json... EARLIER.items...

CRATE.json is the JSON output of rustdoc 1.95. Lines that an earlier list has are left out, since they would only cost
time to compile. Where the test cannot name the type of an argument, a result or a field, the compiler infers it. Any
other item that names such a type is reported instead.
"""

import json
import sys
from collections import deque
from collections.abc import Iterator
from functools import partial
from pathlib import Path

# The public paths of the standard items that signatures name. The prelude's need none.
PRELUDE = "Option Vec String Box Send Sync Sized Clone Copy Default Eq PartialEq Ord PartialOrd Fn FnMut FnOnce From Into"
PRELUDE += " TryFrom AsRef Iterator IntoIterator Future ToString"
MODULES = {
    "any": "Any",
    "borrow": "Cow Borrow",
    "collections": "BTreeMap BTreeSet HashMap HashSet VecDeque",
    "ffi": "OsStr OsString",
    "fmt": "Debug Display Formatter Arguments",
    "fs": "File Permissions",
    "hash": "Hash",
    "io": "Read Write Seek BufRead ErrorKind SeekFrom",
    "net": "SocketAddr IpAddr TcpListener",
    "ops": "Range RangeInclusive ControlFlow Bound Deref",
    "os::fd": "OwnedFd BorrowedFd",
    "os::unix::net": "UnixStream",
    "path": "Path PathBuf",
    "pin": "Pin",
    "process": "ExitCode Stdio",
    "str": "FromStr",
    "sync": "Arc Weak",
    "sync::atomic": "AtomicBool AtomicU64",
    "sync::mpsc": "Receiver",
    "time": "Duration Instant SystemTime",
}
STANDARD = {name: name for name in PRELUDE.split()}
STANDARD |= {name: f"std::{module}::{name}" for module, names in MODULES.items() for name in names.split()}
# Definitions whose last name is ambiguous, and those of libraries that the test can name.
FOREIGN = {
    "core::result::Result": "Result",
    "core::error::Error": "std::error::Error",
    "std::io::error::Result": "std::io::Result",
    "std::io::error::Error": "std::io::Error",
    "bytes::bytes::Bytes": "bytes::Bytes",
    "log::LevelFilter": "log::LevelFilter",
    "tokio::runtime::handle::Handle": "tokio::runtime::Handle",
    "futures_core::stream::Stream": "tokio_stream::Stream",
    "tonic::request::Request": "tonic::Request",
    "tonic::response::Response": "tonic::Response",
    "tonic::status::Status": "tonic::Status",
    "tonic::codec::decode::Streaming": "tonic::Streaming",
    "serde_json::value::Value": "serde_json::Value",
    "serde_core::ser::Serialize": "serde::Serialize",
    "serde_core::de::DeserializeOwned": "serde::de::DeserializeOwned",
}
# Implied by other traits, or not worth a promise.
UNPINNED_TRAITS = {"Deserialize", "StructuralPartialEq", "Drop", "Freeze", "Unpin", "UnwindSafe", "RefUnwindSafe"}


class Unnameable(Exception):
    """A type has no path that the test can use."""


def variant_of(tagged):
    """The tag and the content of one of rustdoc's enums."""
    return (tagged, None) if isinstance(tagged, str) else next(iter(tagged.items()))


def with_parameters(path: str, generics: dict) -> str:
    names = ", ".join(parameter["name"] for parameter in generics["params"])
    return f"{path}<{names}>" if names else path


class Crate:
    """The public items of one crate."""

    def __init__(self, file, public):
        document = json.loads(Path(file).read_text())
        self.index = {int(key): item for key, item in document["index"].items()}
        self.definitions = {int(key): "::".join(entry["path"]) for key, entry in document["paths"].items()}
        self.public = public
        self.self_type = "Self"
        self.paths = []
        self.items = {}
        self.names_by_module = {}
        self.foreign_modules = []
        root = self.index[document["root"]]
        modules = deque([(root, root["name"])])
        while modules:
            self.visit(*modules.popleft(), modules)

    def visit(self, module, prefix, modules):
        for item in filter(None, map(self.index.get, module["inner"]["module"]["items"])):
            kind, inner = variant_of(item["inner"])
            name = item["name"]
            if kind == "use":
                name = inner["name"]
                item = self.index.get(inner["id"])
                if not item:
                    target = prefix if inner["is_glob"] else f"{prefix}::{name}"
                    self.foreign_modules.append((self.definitions.get(inner["id"]), target))
                if inner["is_glob"]:
                    if item and "module" in item["inner"]:
                        modules.append((item, prefix))
                    continue
            path = f"{prefix}::{name}"
            self.paths.append(path)
            self.names_by_module.setdefault(self.definitions.get(module["id"]), set()).add(name)
            if item and "module" in item["inner"]:
                modules.append((item, path))
            elif item:
                self.items.setdefault(item["id"], path)
                self.public.setdefault(self.definitions.get(item["id"]), path)

    def path(self, path):
        definition = self.definitions.get(path["id"], "")
        if definition == "futures_core::future::BoxFuture":
            lifetime, output = self.arguments(path["args"])[1:-1].split(", ", 1)
            return f"std::pin::Pin<Box<dyn Future<Output = {output}> + Send + {lifetime}>>"
        if definition == "futures_core::stream::BoxStream":
            lifetime, item = self.arguments(path["args"])[1:-1].split(", ", 1)
            return f"std::pin::Pin<Box<dyn tokio_stream::Stream<Item = {item}> + Send + {lifetime}>>"
        name = self.items.get(path["id"]) or self.public.get(definition) or FOREIGN.get(definition)
        if not name and definition.split("::")[0] in ("std", "core", "alloc"):
            name = STANDARD.get(definition.split("::")[-1])
        if not name:
            raise Unnameable(definition)
        return name + self.arguments(path["args"])

    def arguments(self, arguments):
        if not arguments:
            return ""
        kind, inner = variant_of(arguments)
        if kind == "parenthesized":
            return f"({', '.join(map(self.type, inner['inputs']))}){self.result(inner['output'])}"
        words = []
        for kind, argument in map(variant_of, inner["args"]):
            words.append(self.type(argument) if kind == "type" else argument["expr"] if kind == "const" else argument)
        for constraint in inner["constraints"]:
            words.append(f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}")
        return f"<{', '.join(words)}>" if words else ""

    def result(self, output):
        return f" -> {self.type(output)}" if output else ""

    def trait(self, bound):
        lifetimes = ", ".join(parameter["name"] for parameter in bound["generic_params"])
        maybe = "?" if bound.get("modifier") == "maybe" else ""
        return (f"for<{lifetimes}> " if lifetimes else "") + maybe + self.path(bound["trait"])

    def bounds(self, bounds):
        tagged = [(kind, inner) for kind, inner in map(variant_of, bounds) if kind != "use"]
        return " + ".join(inner if kind == "outlives" else self.trait(inner) for kind, inner in tagged)

    def type(self, type_):
        kind, inner = variant_of(type_)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "primitive" if inner != "never":
                return inner
            case "generic":
                return self.self_type if inner == "Self" else inner
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array" if inner["len"].isdigit():
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                target = self.type(inner["type"])
                target = f"({target})" if target.startswith(("dyn ", "impl ")) and "+" in target else target
                return f"&{inner['lifetime'] + ' ' if inner['lifetime'] else ''}{'mut ' * inner['is_mutable']}{target}"
            case "dyn_trait":
                return "dyn " + " + ".join([*map(self.trait, inner["traits"]), *filter(None, [inner["lifetime"]])])
            case "impl_trait":
                return "impl " + self.bounds(inner)
            case "qualified_path" if inner["self_type"] == {"generic": "Self"} and self.self_type in ("Self", "This"):
                return f"{self.self_type}::{inner['name']}"
            case "function_pointer":
                inputs = ", ".join(self.type(type_) for _, type_ in inner["sig"]["inputs"])
                return f"fn({inputs}){self.result(inner['sig']['output'])}"
        raise Unnameable(kind)

    def type_or_inferred(self, type_: object) -> str:
        try:
            return self.type(type_)
        except Unnameable:
            return "_"

    def values(self, types: list[object]) -> tuple[str, list[str]]:
        """The parameters that declare a value of each type, and an expression for each value."""
        declared = []
        passed = []
        for number, name in enumerate(map(self.type_or_inferred, types)):
            if name == "_":
                passed.append("any()")
            else:
                declared.append(f"a{number}: {name}")
                passed.append(f"a{number}")
        return ", ".join(declared), passed

    def generics(self, *all_generics, extra=()):
        """The parameter list and the where clause."""
        lifetimes = []
        types = list(extra)
        clauses = []
        for generics in all_generics:
            for parameter in generics["params"]:
                kind, inner = variant_of(parameter["kind"])
                if kind == "lifetime":
                    lifetimes.append(parameter["name"])
                elif kind == "const":
                    types.append(f"const {parameter['name']}: {self.type(inner['type'])}")
                elif not inner["is_synthetic"]:
                    types.append(f"{parameter['name']}: {self.bounds(inner['bounds'])}".removesuffix(": "))
            for kind, inner in map(variant_of, generics["where_predicates"]):
                if kind == "bound_predicate":
                    clauses.append(f"{self.type(inner['type'])}: {self.bounds(inner['bounds'])}")
                elif kind == "lifetime_predicate":
                    clauses.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
        parameters = ", ".join(lifetimes + types)
        return f"<{parameters}>" if parameters else "", f" where {', '.join(clauses)}" if clauses else ""

    def call(self, callee, function, *outer, extra=()):
        parameters, where = self.generics(*outer, function["generics"], extra=extra)
        inputs = [type_ for _, type_ in function["sig"]["inputs"]]
        declared, values = self.values(inputs)
        if "any()" in values and function["generics"]["params"]:
            raise Unnameable("an argument of a generic function")
        output = self.type_or_inferred(function["sig"]["output"] or {"tuple": []})
        passed = ", ".join(values)
        is_async = function["header"]["is_async"]
        body = f"let _: {'_' if 'impl ' in output else output} = {callee}({passed}){'.await' * is_async};"
        return f"pin! {{ {'async ' * is_async}fn f{parameters}({declared}){where} {{ {body} }} }}"

    def literal(self, path, fields, *generics):
        parameters, where = self.generics(*generics)
        declared, values = self.values([field["inner"]["struct_field"] for field in fields])
        passed = ", ".join(f"{field['name']}: {value}" for field, value in zip(fields, values, strict=True))
        pattern = f"_: {self.self_type}" if parameters else "_"
        return f"pin! {{ fn f{parameters}({declared}){where} {{ let {pattern} = {path} {{ {passed} }}; }} }}"

    def constant(self, path: str, generics: dict) -> str:
        parameters, where = self.generics(generics)
        return f"pin! {{ fn f{parameters}(){where} {{ let _ = {path}; }} }}"

    def field(self, field, generics):
        parameters, where = self.generics(generics)
        body = f"let _: &{self.type_or_inferred(field['inner']['struct_field'])} = &a.{field['name']};"
        return f"pin! {{ fn f{parameters}(a: &{self.self_type}){where} {{ {body} }} }}"

    def fields(self, shape):
        """The public fields of a struct or variant, and whether it has no others."""
        kind, inner = variant_of(shape)
        ids = inner if kind == "tuple" else inner["fields"] if inner else []
        is_whole = None not in ids and not (isinstance(inner, dict) and inner["has_stripped_fields"])
        return [self.index[id_] for id_ in ids if id_ is not None], is_whole

    def implemented(self, impls):
        names = []
        for impl in impls:
            trait = impl["trait"]
            if not trait or impl["blanket_impl"] or impl["is_negative"] or trait["path"] in UNPINNED_TRAITS:
                continue
            try:
                if self.type(impl["for"]) == self.self_type:
                    names.append(self.path(trait).replace("<&", "<&'static "))
            except Unnameable:
                continue
        return f"pin! {{ fn f() where {self.self_type}: {' + '.join(sorted(set(names)) or ['Sized'])} {{}} }}"

    def implementation(self, path, trait):
        self.self_type = "Self"
        methods = []
        for item in map(self.index.get, trait["items"]):
            kind, function = variant_of(item["inner"])
            if kind == "assoc_type":
                # Those of the gRPC services are streams.
                methods.append(f"type {item['name']} = std::pin::Pin<Box<dyn {self.bounds(function['bounds'])}>>;")
            elif kind != "function":
                raise Unnameable(kind)
            elif not function["has_body"]:
                parameters, where = self.generics(function["generics"])
                inputs = function["sig"]["inputs"]
                declared = ", ".join(f"{'self' if name == 'self' else '_'}: {self.type(it)}" for name, it in inputs)
                signature = f"{item['name']}{parameters}({declared}){self.result(function['sig']['output'])}{where}"
                methods.append(f"{'async ' * function['header']['is_async']}fn {signature} {{ unreachable!() }}")
        parameters, where = self.generics(trait["generics"])
        return f"impl{parameters} {with_parameters(path, trait['generics'])} for Driver{where} {{ {' '.join(methods)} }}"

    def uses(self, item, path):
        """Yields a function and its arguments for each line about an item."""
        kind, inner = variant_of(item["inner"])
        if kind == "function":
            yield self.call, path, inner
        elif kind == "constant":
            yield lambda: f"const _: {self.type(inner['type'])} = {path};",
        elif kind == "type_alias" and not inner["generics"]["params"]:
            reference = {"borrowed_ref": {"lifetime": None, "is_mutable": False, "type": inner["type"]}}
            yield lambda: f"pin! {{ fn f(a: &{path}) {{ let _: {self.type(reference)} = a; }} }}",
        elif kind == "trait":
            yield self.implementation, path, inner
            self.self_type = "This"
            bound = with_parameters(path, inner["generics"])
            for method in map(self.index.get, inner["items"]):
                if function := method["inner"].get("function"):
                    callee = f"<This as {bound}>::{method['name']}"
                    yield partial(self.call, extra=[f"This: {bound}"]), callee, function, inner["generics"]
        elif kind in ("struct", "enum"):
            yield from self.uses_of_type(item, path)

    def uses_of_type(self, item, path):
        inner = variant_of(item["inner"])[1]
        generics = inner["generics"]
        self.self_type = with_parameters(path, generics)
        impls = [self.index[id_]["inner"]["impl"] for id_ in inner["impls"]]
        if not generics["params"]:
            yield self.implemented, impls
        for variant in map(self.index.get, inner.get("variants", [])):
            fields, _ = self.fields(variant["inner"]["variant"]["kind"])
            yield self.literal, f"{path}::{variant['name']}", fields, generics
        if "kind" in inner:
            fields, is_whole = self.fields(inner["kind"])
            has_default = any(impl["trait"] and impl["trait"]["path"] == "Default" for impl in impls)
            is_open = "non_exhaustive" in item["attrs"]
            if is_whole and not has_default and not is_open:
                yield self.literal, path, fields, generics
            else:
                yield from ((self.field, field, generics) for field in fields)
        for impl in (impl for impl in impls if not impl["trait"]):
            self.self_type = self.type(impl["for"])
            for member in map(self.index.get, impl["items"]):
                callee = f"<{self.self_type}>::{member['name']}"
                if function := member["inner"].get("function"):
                    yield self.call, callee, function, impl["generics"]
                else:
                    yield self.constant, callee, impl["generics"]


def lines(crate: Crate, names_by_module: dict[str, set[str]]) -> Iterator[str]:
    paths = set(crate.paths)
    # A module of another crate that this one exports again, by its name or with `*`.
    for module, prefix in crate.foreign_modules:
        paths.update(f"{prefix}::{name}" for name in names_by_module.get(module, ()))
    yield from (f"use {path} as _;" for path in sorted(paths))
    for id_, path in crate.items.items():
        for write, *arguments in crate.uses(crate.index[id_], path):
            try:
                yield write(*arguments)
            except Unnameable as error:
                print(f"left out a part of {path}, which names {error}", file=sys.stderr)


def main() -> None:
    public = {}
    crates = [Crate(file, public) for file in sys.argv[1:] if file.endswith(".json")]
    earlier = {line for file in sys.argv[1:] if file.endswith(".items") for line in Path(file).read_text().splitlines()}
    names_by_module = {module: names for crate in crates for module, names in crate.names_by_module.items() if module}
    print("// The public items that a release added and their signatures, listed by integration/compat/list_api.py.")
    print("// Never edit this file: a line that stops compiling is a program that stops compiling.")
    for crate in crates:
        for line in lines(crate, names_by_module):
            # An implementation may be needed by that of another trait.
            if line not in earlier or line.startswith("impl"):
                print(line)


if __name__ == "__main__":
    main()
