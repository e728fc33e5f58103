//! Passes the usual variables of builds and tests, and records why it leaves one out.

use std::path::Path;

use nexus_services::secrets::credentials::without_credentials;

use super::access::{Access, is_in};
use super::{Tools, Variables};

/// A `*` at one end stands for any text.
const PASSED: &str = "CI DEBUG SOURCE_DATE_EPOCH *_NUM_THREADS CUDA_VISIBLE_DEVICES \
    CC CXX CPP FC AR AS LD NM RANLIB STRIP CFLAGS CXXFLAGS CPPFLAGS FFLAGS LDFLAGS LDLIBS MAKEFLAGS CROSS_COMPILE CPATH \
    C_INCLUDE_PATH CPLUS_INCLUDE_PATH LIBRARY_PATH LD_LIBRARY_PATH LIBCLANG_PATH OPENSSL_DIR PKG_CONFIG* CMAKE_* CTEST_* \
    *SAN_OPTIONS RUSTFLAGS RUSTDOCFLAGS RUST_BACKTRACE RUST_LOG RUST_MIN_STACK RUST_TEST_THREADS CARGO_BUILD_JOBS \
    CARGO_BUILD_TARGET CARGO_BUILD_RUSTFLAGS CARGO_INCREMENTAL CARGO_NET_OFFLINE CARGO_PROFILE_* CARGO_TERM_* \
    GOFLAGS GOOS GOARCH GOAMD64 GOARM GODEBUG GOEXPERIMENT GOMAXPROCS GOWORK GO111MODULE CGO_* \
    PYTHONPATH PYTHONDONTWRITEBYTECODE PYTHONHASHSEED PYTHONIOENCODING PYTHONUNBUFFERED PYTHONUTF8 PYTHONWARNINGS \
    PYTEST_ADDOPTS MYPYPATH TOXENV UV_PYTHON DJANGO_SETTINGS_MODULE FLASK_APP FLASK_DEBUG FLASK_ENV \
    NODE_ENV NODE_OPTIONS NODE_PATH BABEL_ENV CLASSPATH JAVA_OPTS JAVA_TOOL_OPTIONS *_JAVA_OPTIONS MAVEN_OPTS MAVEN_ARGS \
    GRADLE_OPTS SBT_OPTS ANT_OPTS SPRING_PROFILES_ACTIVE RAILS_ENV RACK_ENV RUBYLIB RUBYOPT BUNDLE_GEMFILE BUNDLE_WITHOUT \
    APP_ENV MIX_ENV PERL5LIB ASPNETCORE_ENVIRONMENT DOTNET_ENVIRONMENT DOTNET_CLI_TELEMETRY_OPTOUT";
/// These lead to a server, or to a folder in which a tool writes.
const ONLY_NAMED: &str = "*DATABASE_URL *DATABASE_URI REDIS_URL MONGODB_URI PGHOST PGDATABASE CARGO_TARGET_DIR \
    RUSTC_WRAPPER *_COMPILER_LAUNCHER UV_PROJECT_ENVIRONMENT";
/// A word of this many letters and digits may be a key, whatever its option is called.
const MIN_KEY_LENGTH: usize = 24;

fn is_listed(name: &str, list: &str) -> bool {
    list.split(' ').any(|entry| match entry.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == entry,
    })
}

/// This comes last, since it needs the toolchains, and a variable must not uncover a path.
pub(super) fn add(access: &Access<'_>, env: &mut Variables, tools: &mut Tools) {
    for (key, value) in &access.machine.env {
        let name = key.to_string_lossy();
        if env.contains_key(key) || !is_listed(&name, PASSED) && !is_listed(&name, ONLY_NAMED) {
            continue;
        }
        if let Some(reason) = objection(&name, &value.to_string_lossy(), access, tools) {
            tools.left_out.insert(name.into_owned(), reason);
        } else {
            env.insert(key.clone(), value.clone());
        }
    }
}

/// Completes "this variable, which".
fn objection(name: &str, value: &str, access: &Access<'_>, tools: &Tools) -> Option<&'static str> {
    let words: Vec<_> = value.split([' ', ':', ';', '=', ',', '"', '\'']).collect();
    let is_key = |word: &&str| {
        word.len() >= MIN_KEY_LENGTH && word.chars().all(char::is_alphanumeric) && word.contains(char::is_numeric)
    };
    if without_credentials("env", &format!("{name}={value}")).is_some() || words.iter().any(is_key) {
        Some("seems to hold a credential")
    } else if is_listed(name, ONLY_NAMED) || value.contains("sccache") {
        Some("may lead out of the sandbox")
    } else if access.has_network_rules && value.to_lowercase().contains("proxyhost") {
        Some("names a proxy that the command cannot reach")
    } else if !name.ends_with("PATH") && words.iter().any(|word| is_hidden_file(word.as_ref(), access, tools)) {
        // A search path skips what is missing, but `NODE_OPTIONS=--require FILE` would stop the agent itself.
        Some("names a file that needs --read too")
    } else {
        None
    }
}

fn is_hidden_file(path: &Path, access: &Access<'_>, tools: &Tools) -> bool {
    let machine = access.machine;
    if !path.is_absolute() || !machine.is_file(path) {
        return false;
    }
    let path = machine.canonical_or_same(path);
    is_in(&path, &[access.real_home.clone(), "/tmp".into(), "/run".into()])
        && !access.is_given(&path)
        && !access.is_writable(&path)
        && !is_in(&path, &machine.all_canonical(&tools.additions.read_if_present))
}
