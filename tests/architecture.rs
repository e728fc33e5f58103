//! Checks the dependency rules: crates import only downwards, from the daemon to the kernel; the kernel needs no driver
//! and no server library; and modules have no import cycles.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "test helpers fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The workspace crates that each crate may import.
const ALLOWED_IMPORTS: &[(&str, &[&str])] = &[
    ("nexus-kernel", &[]),
    ("nexus-proto", &[]),
    ("nexus-net", &[]),
    ("nexus-errors", &["nexus-kernel"]),
    ("nexus-drivers", &["nexus-kernel", "nexus-errors"]),
    ("nexus-content", &["nexus-kernel"]),
    ("nexus-zone", &["nexus-kernel", "nexus-net", "nexus-proto"]),
    ("nexus-rebac", &[]),
    ("nexus-git-syntax", &[]),
    ("nexus-services", &["nexus-kernel", "nexus-errors", "nexus-git-syntax", "nexus-rebac"]),
    ("nexus-history", &["nexus-kernel", "nexus-errors", "nexus-git-syntax", "nexus-zone", "nexus-services"]),
    ("nexus-bucketfs", &["nexus-kernel", "nexus-drivers"]),
    ("nexus-held", &["nexus-kernel", "nexus-git-syntax", "nexus-history", "nexus-hostfs", "nexus-services"]),
    ("nexus-hostfs", &["nexus-kernel", "nexus-errors", "nexus-history", "nexus-services"]),
    (
        "nexus",
        &[
            "nexus-kernel",
            "nexus-errors",
            "nexus-drivers",
            "nexus-content",
            "nexus-zone",
            "nexus-services",
            "nexus-history",
            "nexus-bucketfs",
            "nexus-remote",
        ],
    ),
    ("nexus-remote", &["nexus-kernel", "nexus-errors", "nexus-net", "nexus-proto"]),
    ("nexus-mcp", &["nexus", "nexus-errors", "nexus-kernel", "nexus-net"]),
    // The FUSE protocol and its transports know nothing of Nexus.
    ("nexus-fuse-transport", &[]),
    ("nexus-mountinfo", &[]),
    ("nexus-relay", &[]),
    ("nexus-sandbox", &["nexus-mountinfo", "nexus-relay"]),
    ("nexus-control", &["nexus", "nexus-archive", "nexus-errors", "nexus-kernel", "nexus-remote", "nexus-services"]),
    ("nexus-archive", &["nexus-errors", "nexus-kernel"]),
    ("nexus-dashboard", &["nexus", "nexus-control", "nexus-errors", "nexus-kernel", "nexus-net", "nexus-services"]),
    // The server must not need FUSE.
    (
        "nexus-server",
        &[
            "nexus",
            "nexus-archive",
            "nexus-control",
            "nexus-dashboard",
            "nexus-errors",
            "nexus-git-syntax",
            "nexus-held",
            "nexus-history",
            "nexus-hostfs",
            "nexus-kernel",
            "nexus-mountinfo",
            "nexus-remote",
            "nexus-services",
        ],
    ),
    (
        "nexus-mount",
        &[
            "nexus",
            "nexus-control",
            "nexus-dashboard",
            "nexus-errors",
            "nexus-fuse-transport",
            "nexus-kernel",
            "nexus-remote",
            "nexus-sandbox",
            "nexus-server",
            "nexus-services",
        ],
    ),
    (
        "nexus-client",
        &["nexus", "nexus-control", "nexus-errors", "nexus-kernel", "nexus-mount", "nexus-remote", "nexus-server"],
    ),
    (
        "nexus-run",
        &[
            "nexus",
            "nexus-client",
            "nexus-control",
            "nexus-errors",
            "nexus-fuse-transport",
            "nexus-git-syntax",
            "nexus-hostfs",
            "nexus-kernel",
            "nexus-mount",
            "nexus-remote",
            "nexus-sandbox",
            "nexus-server",
            "nexus-services",
        ],
    ),
    (
        "nexus-csi",
        &[
            "nexus",
            "nexus-client",
            "nexus-control",
            "nexus-dashboard",
            "nexus-errors",
            "nexus-kernel",
            "nexus-mount",
            "nexus-remote",
        ],
    ),
    (
        "nexus-cli",
        &[
            "nexus",
            "nexus-archive",
            "nexus-client",
            "nexus-control",
            "nexus-csi",
            "nexus-dashboard",
            "nexus-errors",
            "nexus-fuse-transport",
            "nexus-hostfs",
            "nexus-kernel",
            "nexus-mcp",
            "nexus-mount",
            "nexus-mountinfo",
            "nexus-rebac",
            "nexus-remote",
            "nexus-run",
            "nexus-sandbox",
            "nexus-server",
            "nexus-services",
        ],
    ),
    ("nexus-fuse", &["nexus-cli"]),
    ("nexus-python", &["nexus", "nexus-control", "nexus-kernel"]),
    // These use the daemon only through its command line and its mounts. The suites also read the table of combinations.
    ("nexus-integration", &["nexus-errors", "nexus-harness"]),
    ("nexus-harness", &[]),
    ("nexus-s3-server", &[]),
    // The simulator runs whole volumes with their servers, on an operating system that knows nothing of them.
    ("nexus-sim", &["nexus", "nexus-control", "nexus-errors", "nexus-kernel", "nexus-server", "nexus-sim-os"]),
    ("nexus-sim-os", &[]),
    // The fuzz targets call each parser directly.
    (
        "nexus-fuzz",
        &[
            "nexus-content",
            "nexus-drivers",
            "nexus-archive",
            "nexus-mount",
            "nexus-fuse-transport",
            "nexus-history",
            "nexus-kernel",
            "nexus-proto",
            "nexus-remote",
            "nexus-services",
            "nexus-zone",
        ],
    ),
];

/// The folders with crates, from the top. A crate imports only from its own folder and from later ones.
const FOLDERS: [&str; 8] = ["integration", "python", "cli", "fuse", "server", "sandbox", "src", "proto"];

/// Crates that the kernel must never need.
const FOREIGN_TO_KERNEL: [&str; 8] =
    ["redb", "openraft", "fuser", "tonic", "tokio", "object_store", "rusqlite", "redis"];

/// Crates that the library must not need without its default features.
const OPTIONAL_TO_LIBRARY: [&str; 16] = [
    "tokio",
    "tonic",
    "hyper",
    "rustls",
    "openraft",
    "object_store",
    "fuser",
    "rusqlite",
    "tokio-postgres",
    "redis",
    "sea-query",
    "nexus-bucketfs",
    "nexus-fuse-transport",
    "nexus-proto",
    "nexus-rebac",
    "nexus-remote",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Names of the crates that `package` is built from, itself included. `features` is a flag of cargo.
fn tree(package: &str, features: &str) -> BTreeSet<String> {
    let args = ["tree", "--package", package, "--edges", "normal,build", features, "--prefix", "none"];
    let output = Command::new(env!("CARGO")).current_dir(root()).args(args).output().unwrap();
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

#[test]
fn the_kernel_builds_alone() {
    let crates = tree("nexus-kernel", "--all-features");
    assert!(crates.contains("nexus-kernel") && crates.contains("serde"), "not a tree of the kernel: {crates:?}");
    let foreign: Vec<_> = FOREIGN_TO_KERNEL.iter().filter(|name| crates.contains(**name)).collect();
    assert!(foreign.is_empty(), "the kernel crate needs {foreign:?}");
    let others: Vec<_> = crates.iter().filter(|name| name.starts_with("nexus") && *name != "nexus-kernel").collect();
    assert!(others.is_empty(), "the kernel crate needs {others:?}");
}

#[test]
fn the_library_without_default_features_has_no_runtime_network_fuse_or_services() {
    let (minimal, full) = (tree("nexus", "--no-default-features"), tree("nexus-fuse", "--all-features"));
    assert!(minimal.contains("redb"), "not a tree of the library: {minimal:?}");
    for name in OPTIONAL_TO_LIBRARY {
        assert!(full.contains(name), "nothing uses {name} any more");
        assert!(!minimal.contains(name), "the library needs {name} even without its default features");
    }
}

#[test]
fn the_server_needs_no_fuse() {
    let crates = tree("nexus-server", "--all-features");
    assert!(crates.contains("nexus-remote"), "not a tree of the server: {crates:?}");
    for name in ["fuser", "io-uring", "nexus-fuse-transport", "nexus-mount"] {
        assert!(!crates.contains(name), "the server needs {name}");
    }
}

/// Each unit that `cargo build` with `flags` would compile, with its features and profile.
fn units(flags: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root()).env("RUSTC_BOOTSTRAP", "1").args(["build", "-Zunstable-options", "--unit-graph"]);
    let output = cargo.args(flags).output().unwrap();
    assert!(output.status.success(), "cargo build: {}", String::from_utf8_lossy(&output.stderr));
    let graph: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let units = graph["units"].as_array().unwrap().iter();
    units.map(|unit| format!("{} {} {}", unit["pkg_id"], unit["features"], unit["profile"])).collect()
}

#[test]
fn the_tests_use_all_that_cargo_build_compiles() {
    let unused = &units(&[]) - &units(&["--workspace", "--all-targets"]);
    assert!(unused.is_empty(), "add the tests' features of these to integration/fuzz/Cargo.toml: {unused:#?}");
}

fn read_manifest(path: &Path) -> toml::Table {
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

/// The manifest of every member of the workspace, by package name.
fn members() -> BTreeMap<String, toml::Table> {
    let workspace = read_manifest(&root().join("Cargo.toml"));
    let listed = workspace["workspace"]["members"].as_array().unwrap();
    let manifests =
        listed.iter().map(|member| read_manifest(&root().join(member.as_str().unwrap()).join("Cargo.toml")));
    manifests.map(|manifest| (manifest["package"]["name"].as_str().unwrap().to_owned(), manifest)).collect()
}

/// The `nexus…` crates among a manifest's normal and build dependencies.
fn imports(manifest: &toml::Table) -> BTreeSet<String> {
    let targets = manifest.get("target").and_then(toml::Value::as_table);
    let tables =
        std::iter::once(manifest).chain(targets.into_iter().flat_map(|t| t.values().filter_map(|v| v.as_table())));
    let kinds = tables.flat_map(|table| ["dependencies", "build-dependencies"].map(|kind| table.get(kind)));
    let named = kinds.flatten().filter_map(toml::Value::as_table).flat_map(|dependencies| {
        dependencies.iter().map(|(name, value)| value.get("package").and_then(toml::Value::as_str).unwrap_or(name))
    });
    named.filter(|name| name.starts_with("nexus")).map(str::to_owned).collect()
}

#[test]
fn imports_point_one_way() {
    let members = members();
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED_IMPORTS.iter().copied().collect();
    let known: BTreeSet<&str> = members.keys().map(String::as_str).collect();
    assert_eq!(known, allowed.keys().copied().collect(), "every crate needs an entry in ALLOWED_IMPORTS");
    for (name, manifest) in &members {
        let forbidden: Vec<_> =
            imports(manifest).into_iter().filter(|to| !allowed[name.as_str()].contains(&&**to)).collect();
        assert!(forbidden.is_empty(), "{name} imports {forbidden:?}, which ALLOWED_IMPORTS forbids");
    }
    assert!(imports(&members["nexus"]).len() >= 5, "the check reads manifests");
}

#[test]
fn each_folder_imports_only_from_those_below_it() {
    let workspace = read_manifest(&root().join("Cargo.toml"));
    let mut ranks = BTreeMap::new();
    for member in workspace["workspace"]["members"].as_array().unwrap() {
        let path = member.as_str().unwrap();
        let manifest = read_manifest(&root().join(path).join("Cargo.toml"));
        let name = manifest["package"]["name"].as_str().unwrap().to_owned();
        let folder = if path == "." { "src" } else { path.split('/').next().unwrap() };
        let rank = FOLDERS.iter().position(|known| *known == folder);
        ranks.insert(name, rank.unwrap_or_else(|| panic!("{folder} needs a place in FOLDERS")));
    }
    // The program's `main` is in fuse/, so that `cargo install --path fuse` installs it.
    for (name, manifest) in members().iter().filter(|(name, _)| *name != "nexus-fuse") {
        let above: Vec<_> = imports(manifest).into_iter().filter(|import| ranks[import] < ranks[name]).collect();
        assert!(above.is_empty(), "{name} in {}/ imports {above:?} from a folder above it", FOLDERS[ranks[name]]);
    }
}

/// Only the root crate may choose drivers. The crates above it see only traits. The bucket file system is itself a
/// driver of `FileSystem`, built on the bucket client, the history crate opens branches, which are zones, and the fuzz
/// targets are tests.
#[test]
fn only_the_root_crate_imports_drivers() {
    for (name, manifest) in members() {
        let reaches =
            ["nexus-drivers", "nexus-content", "nexus-zone"].iter().any(|driver| imports(&manifest).contains(*driver));
        assert_eq!(
            reaches,
            ["nexus", "nexus-bucketfs", "nexus-history", "nexus-fuzz"].contains(&name.as_str()),
            "{name}"
        );
    }
}

/// The directories in which the modules must form a hierarchy that includes the directory's own `mod.rs` or `lib.rs`.
const LAYERED_DIRECTORIES: &[&str] = &[
    "src",
    "src/config",
    "src/volume",
    "cli",
    "fuse/mount/daemon",
    "fuse/mount/daemon/handover",
    "fuse/mount/daemon/mounts",
    "fuse/mount/daemon/restart",
];
/// The top-level modules that import each other, by crate, with the reason. In all other crates there are none.
const KNOWN_CYCLES: [(&str, &str, &str); 5] = [
    (
        "src/kernel",
        "command fs machine model ports query router vfs",
        "the ports take commands and records, which use their `Timestamp` and `MetaRead`",
    ),
    ("src/bucketfs", "close listing state", "the operations share one state, which holds their types"),
    ("src/content", "checksum read segment space store_table upload", "the parts of the store share its tables"),
    (
        "src/services",
        "agents api auth context db encoding event_bus event_log hooks host namespaces parts pattern principal rebac scheduler search skills tasks tree triggers",
        "the services change each other's tables within one transaction",
    ),
    (
        "fuse/transport",
        "device dispatch fuser handler notify protocol session uring",
        "a session starts the transports, which share its state",
    ),
];
/// Stands for a directory's own `mod.rs` or `lib.rs` in an import graph.
const PARENT: &str = "(parent)";

/// For each module, the modules that it imports.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// The product's source files in or under `path`: no tests, and no other crates.
fn sources(path: &Path) -> Vec<PathBuf> {
    let is_product = |path: &PathBuf| {
        let name = path.file_stem().unwrap().to_str().unwrap();
        !["tests", "testing", "examples"].contains(&name) && !path.join("Cargo.toml").exists()
    };
    match std::fs::read_dir(path) {
        Ok(entries) => {
            entries.map(|entry| entry.unwrap().path()).filter(is_product).flat_map(|path| sources(&path)).collect()
        }
        Err(_) if path.extension() == Some("rs".as_ref()) => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

/// The directory with the `lib.rs` or `main.rs` of the crate that `path` is in.
fn crate_directory(path: &Path) -> &Path {
    path.ancestors().find(|directory| directory.join("lib.rs").exists() || directory.join("main.rs").exists()).unwrap()
}

/// The module path of a file or directory in its crate, such as `["volume", "gc"]`.
fn module_of(path: &Path) -> Vec<String> {
    let path = path.strip_prefix(crate_directory(path)).unwrap().with_extension("");
    let names = path.iter().map(|name| name.to_str().unwrap().to_owned());
    // A `disabled.rs` replaces the `mod.rs` beside it when a feature is off.
    names.filter(|name| !["mod", "lib", "disabled"].contains(&name.as_str())).collect()
}

/// Every path such as `a::b::c` in the code, outside comments and inline tests, with `a::{b, c}` expanded.
fn paths_in(source: &str) -> Vec<Vec<String>> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: Vec<&str> = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n").replace("pub(in ", "pub(in_").replace("::{", "\u{1}").replace("::", "\u{2}");
    let (mut paths, mut prefixes, mut current) = (Vec::new(), vec![String::new()], String::new());
    for c in code.chars() {
        if c.is_alphanumeric() || c == '_' || c == '\u{2}' {
            current.push(c);
            continue;
        }
        let path = prefixes.last().unwrap().clone() + &std::mem::take(&mut current);
        if c == '\u{1}' {
            prefixes.push(path + "\u{2}");
            continue;
        }
        if path.contains('\u{2}') && !path.ends_with('\u{2}') {
            paths.push(path.split('\u{2}').map(str::to_owned).collect());
        }
        if c == '}' && prefixes.len() > 1 {
            prefixes.pop();
        }
    }
    paths
}

/// The imports among the modules directly in `directory`.
fn import_graph(directory: &Path) -> ImportGraph {
    let (base, files) = (module_of(directory), sources(directory));
    let children: BTreeSet<String> = files.iter().filter_map(|file| module_of(file).get(base.len()).cloned()).collect();
    let node = |path: &[String]| {
        let name = path.strip_prefix(base.as_slice())?.first();
        Some(name.filter(|name| children.contains(*name)).map_or(PARENT.to_owned(), String::clone))
    };
    let mut graph = ImportGraph::new();
    for file in files {
        let module = module_of(&file);
        let from = node(&module).unwrap();
        for path in paths_in(&std::fs::read_to_string(&file).unwrap()) {
            let supers = path.iter().take_while(|name| *name == "super").count();
            let absolute = match path[0].as_str() {
                "crate" => path[1..].to_vec(),
                "self" => [&module, &path[1..]].concat(),
                "super" => [&module[..module.len() - supers], &path[supers..]].concat(),
                name if from == PARENT && children.contains(name) => [module.clone(), path].concat(),
                _ => continue,
            };
            let to = node(&absolute).filter(|to| *to != from);
            graph.entry(from.clone()).or_default().extend(to);
        }
    }
    graph
}

/// What remains of a graph after repeatedly removing the modules that import nothing, or that nothing imports.
fn cycles(mut graph: ImportGraph) -> ImportGraph {
    loop {
        let before = graph.clone();
        graph.values_mut().for_each(|imports| imports.retain(|module| before.contains_key(module)));
        graph.retain(|module, imports| !imports.is_empty() && before.values().any(|other| other.contains(module)));
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn only_the_known_modules_of_any_crate_import_each_other() {
    let workspace = read_manifest(&root().join("Cargo.toml"));
    let members = workspace["workspace"]["members"].as_array().unwrap();
    let is_product = |member: &&str| !member.starts_with("integration") && !member.starts_with("scripts");
    for member in members.iter().map(|member| member.as_str().unwrap()).filter(is_product) {
        let directory = root().join(if member == "." { "src" } else { member });
        // A crate's root re-exports what its modules define.
        let mut graph = import_graph(&directory);
        graph.remove(PARENT);
        let cycles = cycles(graph);
        let found = cycles.keys().map(String::as_str).collect::<Vec<_>>().join(" ");
        let known = KNOWN_CYCLES.iter().find(|(name, ..)| *name == member).map_or("", |(_, modules, _)| modules);
        assert_eq!(found, known, "the modules of {member} that import each other: {cycles:#?}");
    }
}

#[test]
fn the_layered_directories_have_no_import_cycles() {
    for directory in LAYERED_DIRECTORIES {
        let cycles = cycles(import_graph(&root().join(directory)));
        assert!(cycles.is_empty(), "these modules of {directory} import each other: {cycles:#?}");
    }
}

#[test]
fn the_modules_about_runs_have_no_import_cycles() {
    for directory in ["server/daemon/runs", "server/daemon/runs/undo"] {
        let mut graph = import_graph(&root().join(directory));
        // It has the state that its modules share.
        graph.remove(PARENT);
        let cycles = cycles(graph);
        assert!(cycles.is_empty(), "these modules of {directory} import each other: {cycles:#?}");
    }
}

#[test]
fn a_manager_that_imports_the_volume_is_a_cycle() {
    let mut graph = import_graph(&root().join("src/volume"));
    assert!(graph[PARENT].contains("gc") && graph["gc"].contains("engine"), "{graph:#?}");
    assert!(graph["stores"].contains("backup") && graph["repair"].contains(PARENT), "{graph:#?}");
    graph.get_mut("gc").unwrap().insert(PARENT.to_owned());
    assert!(cycles(graph).contains_key("gc"));
}
