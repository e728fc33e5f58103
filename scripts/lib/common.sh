# What the scripts share. Sourced from the root of the project, by bash.
set -euo pipefail
. scripts/lib/user.sh
. scripts/lib/prerequisites.sh

# Versions of the test programs that come from crates.io.
PJDFSTEST_VERSION=0.2.2
FSX_VERSION=0.3.2
# The server of Azure's blobs, from npm.
AZURITE_VERSION=3.38.0
# The official client of the Model Context Protocol and its reference filesystem server, from npm.
MCP_SDK_VERSION=1.32.3
MCP_FILESYSTEM_VERSION=2026.8.31
# Drives Chromium in the dashboard's tests.
CHOKIDAR_VERSION=6.0.1
PLAYWRIGHT_VERSION=1.66.1
# The coding agents that run under their presets, from their makers' npm packages.
AGENT_PACKAGES=(@anthropic-ai/claude-code@2.1.358 @openai/codex@0.177.3 @google/gemini-cli@0.72.0)
# PostgreSQL's vector extension, from conda-forge.
PGVECTOR_VERSION=0.8.1
# Serves a view over S3, NFS and WebDAV, from conda-forge. Debian 12's can serve only WebDAV.
RCLONE_VERSION=1.73.3
# The chart's tests and their cluster, from conda-forge.
HELM_VERSION=4.2.0
KUBERNETES_VERSION=1.34.3
# A real embedding model from Hugging Face, and what runs it, from PyPI.
EMBEDDING_MODEL=Xenova/all-MiniLM-L6-v2
EMBEDDING_PACKAGES=(huggingface_hub==2.8.0 numpy==2.4.6 onnxruntime==1.32.0 tokenizers==1.0.1)
# The reference validator of the Agent Skills format, from PyPI, and the YAML parser that decides many of its verdicts.
SKILLS_REF_VERSION=0.1.1
STRICTYAML_VERSION=1.7.3
# Installed only if cargo-nextest is missing.
NEXTEST_VERSION=0.9.143
# Checks the dependencies against deny.toml, from conda-forge or else from crates.io.
CARGO_DENY_VERSION=0.19.0
# Builds for ARM64, from conda-forge, where rustup cannot add that target.
ARM64_RUST_VERSION=1.100.1
# The release from which a rolling upgrade must work. integration/suites/lib.rs names it too.
LAST_RELEASE=7b596db3
# What every cargo command of the tests gets, so that they share one build.
CARGO_FLAGS=(--workspace --locked ${NEXUS_TEST_BUILD:+--config .cargo/test-build.toml})
# As MALLOC_CONF, lets the compiler's jemalloc use huge pages, which saves most of its page faults.
# shellcheck disable=SC2034
HUGE_PAGES=thp:always,metadata_thp:always

section() { printf '\n== %s\n' "$*"; }

# Makes this script, and those that it starts, use the build that is fast enough for the mount suites.
use_test_build() {
    export NEXUS_TEST_BUILD=1
    CARGO_FLAGS=(--workspace --locked --config .cargo/test-build.toml)
    # This lints the workspace's crates in the pass that compiles them. `cargo clippy` would check every dependency again.
    BUILD_ENV=(env MALLOC_CONF=$HUGE_PAGES)
    ! as_user clippy-driver --version &>/dev/null || BUILD_ENV+=(RUSTC_WORKSPACE_WRAPPER=clippy-driver)
    [ -n "${RUSTC_WRAPPER-}${NEXUS_TEST_FULL+set}" ] || BUILD_ENV+=("RUSTC_WRAPPER=$PWD/scripts/lib/unoptimised-tests")
}

# The `python3` of a version manager such as pyenv is a script that takes ten times as long to start as Python does.
# This puts the interpreter's own directory first in the path, as that script would.
bypass_python_shim() {
    [[ $(command -v python3) != */shims/* ]] || PATH=$(python3 -c 'import os, sys; print(os.path.dirname(sys.executable))'):$PATH
}

# Runs one of the functions here as the build user.
as_user_call() { as_user env LOGS="$LOGS" bash -c '. scripts/lib/common.sh; "$@"' - "$@"; }

# pjdfstest and fsx, built once into target/tools.
need_tools() {
    need_tool pjdfstest "$PJDFSTEST_VERSION" 0
    need_tool fsx "$FSX_VERSION" 2
}

# Builds a crate's program: its name, its version, and the lowest optimisation level at which it is fast enough.
# Its dependencies, which mostly parse its arguments, are not optimised.
need_tool() {
    grep -qs "\"$1 $2 " target/tools/.crates2.json && [ -x "target/tools/bin/$1" ] && return 0
    echo "building $1@$2"
    mkdir -p target/tools
    MALLOC_CONF=$HUGE_PAGES CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_TARGET_DIR=$PWD/target/tools-build \
        cargo install --locked --force --root target/tools --config "profile.release.package.$1.opt-level=$3" "$1@$2" \
        >"$LOGS/tools.log" 2>&1 || { tail -20 "$LOGS/tools.log" >&2; die "cannot build $1@$2"; }
    rm -rf target/tools-build
}

# cargo-nextest, into target/tools unless it is in the path.
need_nextest() {
    PATH=$PATH:$PWD/target/tools/bin
    command -v cargo-nextest >/dev/null && return 0
    echo "building cargo-nextest@$NEXTEST_VERSION"
    MALLOC_CONF=$HUGE_PAGES CARGO_PROFILE_DEV_DEBUG=0 cargo install --locked --debug --root target/tools "cargo-nextest@$NEXTEST_VERSION" \
        >"$LOGS/nextest.log" 2>&1 || { tail -20 "$LOGS/nextest.log" >&2; die "cannot build cargo-nextest"; }
}

# cargo-deny, into target/tools/cargo-deny. Compiling it takes minutes, so that is only for where micromamba cannot install it.
need_cargo_deny() {
    local there=$PWD/target/tools/cargo-deny log=$LOGS/cargo-deny.log
    [ "$("$there/bin/cargo-deny" --version 2>/dev/null)" != "cargo-deny $CARGO_DENY_VERSION" ] || return 0
    rm -rf "$there"
    if command -v micromamba >/dev/null; then
        echo "installing cargo-deny $CARGO_DENY_VERSION"
        micromamba create -y -q -p "$there" -c conda-forge "cargo-deny=$CARGO_DENY_VERSION" >"$log" 2>&1 && return 0
        tail -5 "$log" >&2
    fi
    echo "building cargo-deny@$CARGO_DENY_VERSION"
    env -u RUSTC_WORKSPACE_WRAPPER cargo install --locked --debug --root "$there" "cargo-deny@$CARGO_DENY_VERSION" >"$log" 2>&1 ||
        { tail -20 "$log" >&2; die "cannot build cargo-deny@$CARGO_DENY_VERSION"; }
}

# The servers that the tests of the record and cache stores start. Debian 12 has no Valkey.
need_servers() {
    need '/usr/lib/postgresql/*/bin/initdb:postgresql' pgbouncer:pgbouncer openssl:openssl
    command -v valkey-server >/dev/null || command -v redis-server >/dev/null && return 0
    if apt-cache show valkey-server >/dev/null 2>&1; then
        need valkey-server:valkey-server
    else
        need redis-server:redis-server
    fi
}

declare -A BACKGROUND=()

# Starts one of the functions here in the background, as the build user. It must not use apt, and the
# variables that it sets are lost. It gets a process group, so that clean_up can end all that it starts.
in_background() {
    set -m
    as_user_call "$@" </dev/null >"$LOGS/$1.out" 2>&1 &
    BACKGROUND[$1]=$!
    set +m
}

# Like in_background, for a name and a command that gets only the processor time that nothing else wants. Linux shares that
# time between sessions first, so the command has one of its own, with the lowest weight.
when_idle() {
    local name=$1
    shift
    setsid chrt --idle 0 bash -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec "$@"' - "$@" </dev/null >"$LOGS/$name.out" 2>&1 &
    BACKGROUND[$name]=$!
}

# Waits for the functions in the background and shows their output. One that fails without a summary line counts as one failure.
await_background() {
    local name status
    for name in "${!BACKGROUND[@]}"; do
        status=0
        wait "${BACKGROUND[$name]}" || status=$?
        unset "BACKGROUND[$name]"
        cat "$LOGS/$name.out"
        add_up "$LOGS/$name.out" || [ "$status" = 0 ] || FAILED=$((FAILED + 1))
        [ "$status" = 0 ] || BAD+=("$name")
    done
}

# The nexus-fuse of the last release, built once from git history into target/released/COMMIT. It is not optimised.
need_released() {
    local dir=$PWD/target/released/$LAST_RELEASE
    [ ! -x "$dir/nexus-fuse" ] || return 0
    if ! git cat-file -e "$LAST_RELEASE^{commit}" 2>/dev/null; then
        echo "SKIPPED: this checkout does not contain commit $LAST_RELEASE; the upgrade suite does not run"
        return 0
    fi
    echo "building $LAST_RELEASE"
    mkdir -p "$dir/source"
    git archive "$LAST_RELEASE" | tar -x -C "$dir/source"
    # A release cannot follow the lints of later compilers.
    env -C "$dir/source" CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=0 MALLOC_CONF="$HUGE_PAGES" \
        RUSTFLAGS=--cap-lints=allow cargo build --locked --target-dir "$dir/build" -p nexus-fuse >"$LOGS/released.log" 2>&1 ||
        { tail -20 "$LOGS/released.log" >&2; die "cannot build $LAST_RELEASE"; }
    cp "$dir/build/debug/nexus-fuse" "$dir/"
    rm -rf "$dir/source" "$dir/build"
}

# Azurite, into target/tools/azurite. It needs node and npm.
need_azurite() {
    local there=target/tools/azurite/node_modules/azurite/package.json
    grep -qs "\"version\": \"$AZURITE_VERSION\"" "$there" && return 0
    echo "installing azurite@$AZURITE_VERSION"
    mkdir -p target/tools/azurite
    npm install --prefix target/tools/azurite --no-audit --no-fund --ignore-scripts "azurite@$AZURITE_VERSION" \
        >"$LOGS/azurite.log" 2>&1 || { tail -20 "$LOGS/azurite.log" >&2; die "cannot install azurite@$AZURITE_VERSION"; }
}

# The MCP client and reference server, into target/tools/mcp. They need node and npm.
need_mcp_tools() {
    local scope=@modelcontextprotocol
    local there=target/tools/mcp/node_modules/$scope
    local packages=("$scope/sdk@$MCP_SDK_VERSION" "$scope/server-filesystem@$MCP_FILESYSTEM_VERSION")
    grep -qs "\"version\": \"$MCP_SDK_VERSION\"" "$there/sdk/package.json" &&
        grep -qs "\"version\": \"$MCP_FILESYSTEM_VERSION\"" "$there/server-filesystem/package.json" && return 0
    echo "installing ${packages[*]}"
    mkdir -p target/tools/mcp
    npm install --prefix target/tools/mcp --no-audit --no-fund --ignore-scripts "${packages[@]}" \
        >"$LOGS/mcp.log" 2>&1 || { tail -20 "$LOGS/mcp.log" >&2; die "cannot install ${packages[*]}"; }
}

# Playwright without its browsers, into target/tools/playwright.
need_playwright() {
    local there=target/tools/playwright package=playwright-core@$PLAYWRIGHT_VERSION
    grep -qs "\"version\": \"$PLAYWRIGHT_VERSION\"" "$there/node_modules/playwright-core/package.json" && return 0
    echo "installing $package"
    npm install --prefix "$there" --no-audit --no-fund --ignore-scripts "$package" \
        >"$LOGS/playwright.log" 2>&1 || { tail -20 "$LOGS/playwright.log" >&2; die "cannot install $package"; }
}

# The file watcher of most development servers, into target/tools/chokidar.
need_chokidar() {
    local there=target/tools/chokidar
    grep -qs "\"version\": \"$CHOKIDAR_VERSION\"" "$there/node_modules/chokidar/package.json" && return 0
    echo "installing chokidar@$CHOKIDAR_VERSION"
    npm install --prefix "$there" --no-audit --no-fund --ignore-scripts "chokidar@$CHOKIDAR_VERSION" \
        >"$LOGS/chokidar.log" 2>&1 || { tail -20 "$LOGS/chokidar.log" >&2; die "cannot install chokidar"; }
}

# The coding agents, into the npm prefix target/tools/agents. Claude Code's install script links its program into place.
need_agents() {
    local there=target/tools/agents
    grep -qsxF "${AGENT_PACKAGES[*]}" "$there/installed" && return 0
    echo "installing ${AGENT_PACKAGES[*]}"
    rm -rf "$there"
    {
        npm install --global --prefix "$there" --no-audit --no-fund --ignore-scripts "${AGENT_PACKAGES[@]}" &&
            node "$there/lib/node_modules/@anthropic-ai/claude-code/install.cjs"
    } >"$LOGS/agents.log" 2>&1 || { tail -20 "$LOGS/agents.log" >&2; die "cannot install ${AGENT_PACKAGES[*]}"; }
    echo "${AGENT_PACKAGES[*]}" >"$there/installed"
}

# QEMU, and the disk and kernels of the guest suite in target/tools/guest.
need_guest() {
    need qemu-system-x86_64:qemu-system-x86 mmdebstrap:mmdebstrap
    [ target/tools/guest/root.img -nt scripts/lib/guest-image ] && return 0
    echo "building the guest's disk"
    scripts/lib/guest-image target/tools/guest >"$LOGS/guest.log" 2>&1 ||
        { tail -20 "$LOGS/guest.log" >&2; rm -rf target/tools/guest; die "cannot build the guest's disk"; }
}

# QEMU, and the ARM64 machine of the guest suite in target/tools/guest-arm64.
need_arm64_guest() {
    local there=target/tools/guest-arm64
    need qemu-system-aarch64:qemu-system-arm mmdebstrap:mmdebstrap depmod:kmod cpio:cpio skopeo:skopeo umoci:umoci
    [ $there/root.img -nt scripts/lib/guest-image-arm64 ] && return 0
    echo "building the ARM64 guest's disk"
    scripts/lib/guest-image-arm64 $there >"$LOGS/guest-arm64.log" 2>&1 ||
        { tail -20 "$LOGS/guest-arm64.log" >&2; rm -rf $there; die "cannot build the ARM64 guest's disk"; }
}

# The ARM64 packages of this checkout's release build, into target/tools/packages-arm64, where Rust for ARM64 can be had.
need_arm64_packages() {
    local triple=aarch64-unknown-linux-gnu there=target/tools/packages-arm64 rust=$PWD/target/tools/rust-arm64
    local path=$PATH log=$LOGS/packages-arm64.log
    rm -rf $there
    [ "$(uname -m)" = aarch64 ] ||
        need aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu /usr/aarch64-linux-gnu/include/stdio.h:libc6-dev-arm64-cross qemu-aarch64:qemu-user
    if compgen -G "$rust/conda-meta/rust-std-$triple-$ARM64_RUST_VERSION-*" >/dev/null; then
        path=$rust/bin:$PATH
    elif [ ! -d "$(rustc --print target-libdir --target $triple)" ] && ! as_user rustup target add $triple >"$log" 2>&1; then
        echo "installing Rust $ARM64_RUST_VERSION for ARM64"
        rm -rf "$rust"
        if ! micromamba create -y -q -p "$rust" -c conda-forge {rust,rust-std-$triple}="$ARM64_RUST_VERSION" >>"$log" 2>&1; then
            echo "SKIPPED: neither rustup nor micromamba can install Rust's library for $triple (see $log); the ARM64 cases do not run"
            return 0
        fi
        path=$rust/bin:$PATH
    fi
    echo "building the ARM64 packages"
    as_user env PATH="$path" scripts/package --target $triple --out $there >"$log" 2>&1 ||
        { tail -20 "$log" >&2; rm -rf $there; die "cannot build the ARM64 packages"; }
}

# Helm, into target/tools/helm, where micromamba can install it.
need_helm() {
    compgen -G "target/tools/helm/conda-meta/kubernetes-helm-$HELM_VERSION-*" >/dev/null && return 0
    rm -rf target/tools/helm
    if ! command -v micromamba >/dev/null; then
        echo "SKIPPED: micromamba is missing, so there is no Helm; the chart's cases do not run"
        return 0
    fi
    echo "installing Helm $HELM_VERSION"
    micromamba create -y -q -p "$PWD/target/tools/helm" -c conda-forge "kubernetes-helm=$HELM_VERSION" >"$LOGS/helm.log" 2>&1 ||
        { tail -20 "$LOGS/helm.log" >&2; die "cannot install Helm $HELM_VERSION"; }
}

# Kubernetes and the programs of its node, into target/tools/kubernetes. Debian's packages are only unpacked, so they start no service.
need_kubernetes() {
    local there=$PWD/target/tools/kubernetes
    local packages=busybox-static,bash,dash,containerd,runc,containernetworking-plugins,iproute2,nftables,mount,util-linux,dnsmasq-base,postgresql-15,curl
    need mmdebstrap:mmdebstrap '/usr/share/ca-certificates/mozilla:ca-certificates'
    grep -qsxF "$KUBERNETES_VERSION $packages" "$there/installed" && return 0
    rm -rf "$there"
    if ! command -v micromamba >/dev/null; then
        echo "SKIPPED: micromamba is missing, so there is no Kubernetes; its case does not run"
        return 0
    fi
    echo "installing Kubernetes $KUBERNETES_VERSION"
    {
        micromamba create -y -q -p "$there" -c conda-forge kubernetes-{server,node,client}="$KUBERNETES_VERSION" etcd &&
            mmdebstrap --variant=extract --include="$packages" bookworm "$there/root"
    } >"$LOGS/kubernetes.log" 2>&1 || { tail -20 "$LOGS/kubernetes.log" >&2; die "cannot install Kubernetes"; }
    echo "$KUBERNETES_VERSION $packages" >"$there/installed"
}

# The reference validator of skills, into target/tools/skills-ref.
need_skills_ref() {
    local there=target/tools/skills-ref packages=("skills-ref==$SKILLS_REF_VERSION" "strictyaml==$STRICTYAML_VERSION")
    [ -d "$there/skills_ref-$SKILLS_REF_VERSION.dist-info" ] && [ -d "$there/strictyaml-$STRICTYAML_VERSION.dist-info" ] && return 0
    echo "installing ${packages[*]}"
    rm -rf "$there"
    python3 -m pip install --disable-pip-version-check --no-compile --target "$there" "${packages[@]}" \
        >"$LOGS/skills-ref.log" 2>&1 || { tail -20 "$LOGS/skills-ref.log" >&2; die "cannot install ${packages[*]}"; }
}

# What the Python package's tests need, into target/tools/python.
need_python_packages() { scripts/lib/python-packages; }

# Packages of conda-forge, into target/tools/FOLDER, where micromamba can install them: FOLDER PROGRAM PACKAGE...
need_from_conda() {
    [ ! -x "target/tools/$1/bin/$2" ] || return 0
    if command -v micromamba >/dev/null; then
        echo "installing ${*:3}"
        micromamba create -y -q -p "$PWD/target/tools/$1" -c conda-forge "${@:3}" >"$LOGS/$1.log" 2>&1 && return 0
        tail -5 "$LOGS/$1.log" >&2
    fi
    echo "SKIPPED: micromamba is missing or cannot install ${*:3}; its case does not run"
}

# The clients that are tried with secrets. Python 3.13 verifies certificates strictly.
need_python313() { need_from_conda python313 python3 python=3.13; }
need_gh() { need_from_conda gh gh gh=2.102.0 git-lfs=3.7.1; }
need_maven() { need_from_conda maven mvn maven; }

# For the everyday tasks. When root has mounted Debian 12's, it fails a user's concurrent creates with EPERM.
need_gocryptfs() { need_from_conda gocryptfs gocryptfs gocryptfs=2.6.1; }

# MinIO, into target/tools/minio, where micromamba can install it.
need_minio() {
    [ -x target/tools/minio/bin/minio ] || command -v minio >/dev/null && return 0
    if command -v micromamba >/dev/null; then
        echo "installing minio-server"
        micromamba create -y -q -p target/tools/minio -c conda-forge minio-server >"$LOGS/minio.log" 2>&1 && return 0
        tail -5 "$LOGS/minio.log" >&2
    fi
    echo "SKIPPED: there is no minio in the path; its cases do not run"
}

# rclone, into target/tools/rclone, where micromamba can install it.
need_rclone() {
    compgen -G "target/tools/rclone/conda-meta/rclone-$RCLONE_VERSION-*" >/dev/null && return 0
    rm -rf target/tools/rclone
    if ! command -v micromamba >/dev/null; then
        echo "SKIPPED: micromamba is missing, so there is no rclone; its case does not run"
        return 0
    fi
    echo "installing rclone $RCLONE_VERSION"
    micromamba create -y -q -p "$PWD/target/tools/rclone" -c conda-forge "rclone=$RCLONE_VERSION" >"$LOGS/rclone.log" 2>&1 ||
        { tail -20 "$LOGS/rclone.log" >&2; die "cannot install rclone $RCLONE_VERSION"; }
}

# A PostgreSQL server with pgvector, which Debian 12 lacks, where micromamba can install it. It cannot be moved, and its
# user may be unable to enter the checkout, so target/tools/pgvector is a link into $SCRATCH.
need_pgvector() {
    mkdir -p target/tools
    rm -f target/tools/pgvector
    if command -v micromamba >/dev/null; then
        echo "installing pgvector $PGVECTOR_VERSION"
        micromamba create -y -q -p "$SCRATCH/pgvector" -c conda-forge "pgvector=$PGVECTOR_VERSION" postgresql \
            >"$LOGS/pgvector.log" 2>&1 && ln -s "$SCRATCH/pgvector" target/tools/pgvector && return 0
        tail -5 "$LOGS/pgvector.log" >&2
    fi
    echo "SKIPPED: micromamba is missing or cannot install pgvector; its cases do not run"
}

# The embedding model and its runtime, into target/tools/embeddings.
need_embedding_model() {
    local dir=target/tools/embeddings wanted="$EMBEDDING_MODEL ${EMBEDDING_PACKAGES[*]}"
    local download='import sys, huggingface_hub as hub
for name in "tokenizer.json", "onnx/model.onnx": hub.hf_hub_download(sys.argv[1], name, local_dir=sys.argv[2])'
    grep -qsxF "$wanted" "$dir/installed" && return 0
    echo "installing $wanted"
    rm -rf "$dir"
    {
        python3 -m pip install --disable-pip-version-check --target "$dir/packages" "${EMBEDDING_PACKAGES[@]}" &&
            PYTHONPATH=$dir/packages python3 -c "$download" "$EMBEDDING_MODEL" "$dir/model"
    } >"$LOGS/embeddings.log" 2>&1 || { tail -20 "$LOGS/embeddings.log" >&2; die "cannot install $EMBEDDING_MODEL"; }
    echo "$wanted" >"$dir/installed"
}

# Has the kernel offer FUSE over io_uring to new mounts, until the end. Where it can't, the cases
# that need it are skipped.
need_io_uring() {
    local switch=/sys/module/fuse/parameters/enable_uring was
    was=$(cat "$switch" 2>/dev/null) || was=none
    case $was in
        Y) echo "FUSE over io_uring is on" ;;
        none) echo "SKIPPED: this kernel has no FUSE over io_uring (Linux 6.14 is the first with it); its cases do not run" ;;
        *)
            if (echo Y >"$switch") 2>/dev/null; then
                SWITCH=$switch SWITCH_WAS=$was
                echo "FUSE over io_uring is on, until the end ($switch)"
            else
                echo "SKIPPED: $switch can't be written, so FUSE over io_uring stays off; its cases do not run"
            fi
            ;;
    esac
}

TESTS_PROFILE="abi <abi/4.0>, profile nexus-tests-$$ flags=(unconfined) { userns, }"
# The words that let the ordinary users of a test create user namespaces.
WITH_USER_NAMESPACES=()

# Ubuntu allows user namespaces only under an AppArmor profile. The tests get one that confines nothing, until the end.
need_user_namespaces() {
    local advice='allow them, as in `sudo sysctl user.max_user_namespaces=10000`'
    if grep -qsx 1 /proc/sys/kernel/apparmor_restrict_unprivileged_userns; then
        advice='run `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`, which lasts until the next boot'
        ! apparmor_parser --replace <<<"$TESTS_PROFILE" || WITH_USER_NAMESPACES=(aa-exec --profile "nexus-tests-$$" --)
    fi
    "${WITH_USER_NAMESPACES[@]}" setpriv --reuid 65534 --regid 65534 --clear-groups unshare --map-root-user --mount true ||
        die "the tests of \`run\` need user namespaces, which ordinary users cannot create here or in any chroot: $advice"
}

# Everything temporary lies in $SCRATCH, which is on a disk and open to all users to pass. Its
# name is short, as those of sockets in it are at most 107 bytes long, folders included.
make_scratch() {
    SCRATCH=$(mktemp -d "${NEXUS_TEST_DIR:-/var/tmp}/nx.XXXXXX")
    chmod 755 "$SCRATCH"
    [ -z "$BUILD_USER" ] || chown "$BUILD_USER:" "$SCRATCH"
    export SCRATCH
    trap clean_up EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM HUP
}

# Leaves no process, mount, loop device or folder behind, however a suite ended.
clean_up() {
    local status=$? group
    trap - EXIT
    trap '' INT TERM HUP
    for group in "${BACKGROUND[@]}"; do { kill -- "-$group" && wait "$group"; } 2>/dev/null || true; done
    bash integration/harness/sweep || true
    [ -z "${NEXUS_TEST_CPU_LOG-}" ] || scripts/lib/cpu-time --sweep
    [ -z "${SWITCH-}" ] || echo "$SWITCH_WAS" >"$SWITCH"
    [ ${#WITH_USER_NAMESPACES[@]} = 0 ] || apparmor_parser --remove <<<"$TESTS_PROFILE" || true
    return_files
    exit "$status"
}

PASSED=0 FAILED=0 SKIPPED=0 BAD=()

# Adds "NAME: N passed, N failed[, N skipped]", the last such line of a file, to the sums.
add_up() {
    local line
    line=$(grep -aE '^[a-z_-]+: [0-9]+ passed, [0-9]+ failed' "$1" | tail -1)
    [ -n "$line" ] || return 1
    PASSED=$((PASSED + $(sed -E 's/.*: ([0-9]+) passed.*/\1/' <<<"$line")))
    FAILED=$((FAILED + $(sed -E 's/.* ([0-9]+) failed.*/\1/' <<<"$line")))
    case $line in *skipped*) SKIPPED=$((SKIPPED + $(sed -E 's/.* ([0-9]+) skipped.*/\1/' <<<"$line"))) ;; esac
}

# Copies nextest's output, and appends its summary as "NAME: N passed, N failed, N skipped".
nextest_summary() {
    local line summary= skipped=0 pattern='Summary .* ([0-9]+)(/[0-9]+)? tests? run: ([0-9]+) passed'
    while IFS= read -r line; do
        # A test without a reason was merely not selected.
        if [[ $line == *" SKIP "* ]]; then
            [[ $line == *"[skipped: "* ]] || continue
            skipped=$((skipped + 1))
        fi
        printf '%s\n' "$line"
        [[ $line =~ $pattern ]] || continue
        summary="$1: ${BASH_REMATCH[3]} passed, $((BASH_REMATCH[1] - BASH_REMATCH[3])) failed"
    done
    printf '%s\n' "${summary:+$summary, $skipped skipped}"
}

# Runs one suite: its name, its time limit in seconds, its command. A suite that dies or
# hangs counts as one failure.
suite() {
    local name=$1 limit=$2 status=0 start=$SECONDS output copier
    shift 2
    section "$name"
    # timeout leaves the terminal's process group, so Ctrl-C reaches it only through clean_up, and only `wait` lets that run.
    exec {output}> >(tee "$LOGS/$name.log")
    copier=$!
    timeout --kill-after=20 "$limit" "$@" </dev/null >&"$output" 2>&1 {output}>&- &
    BACKGROUND[suite]=$!
    exec {output}>&-
    wait "${BACKGROUND[suite]}" || status=$?
    unset 'BACKGROUND[suite]'
    wait "$copier" || true
    [ "$status" = 124 ] && echo "$name ran longer than $limit s and was ended"
    if ! add_up "$LOGS/$name.log"; then
        FAILED=$((FAILED + 1))
        echo "$name: 0 passed, 1 failed, 0 skipped"
    elif [ "$status" != 0 ] && ! grep -qaE "^$name: .* [1-9][0-9]* failed" "$LOGS/$name.log"; then
        FAILED=$((FAILED + 1))
    fi
    [ "$status" = 0 ] || BAD+=("$name")
    echo "($((SECONDS - start)) s)"
}

# Runs a suite that calls nextest, and keeps the JUnit report as $LOGS/NAME.xml: nextest's profile, and the arguments of `suite`.
nextest_suite() {
    local report=target/nextest/$1/junit.xml
    shift
    rm -f "$report"
    as_user mkdir -p "${report%/*}"
    suite "$@"
    [ ! -f "$report" ] || mv "$report" "$LOGS/$1.xml"
}

# Prints a part of a suite's JUnit report, if it has one: the suite's name, and slowest, failures or names.
report() {
    [ ! -f "$LOGS/$1.xml" ] || python3 scripts/lib/report.py "$2" "$LOGS/$1.xml" || true
}

# Shows why a suite or a background job failed: its failed tests, or else the end of its output.
explain() {
    local failures log=$LOGS/$1.log
    failures=$(report "$1" failures)
    [ -f "$log" ] || log=$LOGS/$1.out
    section "failed: $1"
    if [ -n "$failures" ]; then echo "$failures"; else tail -n 40 "$log" | cut -c -600; fi
}

# Says the sums; fails if anything failed, or nothing passed. The failures come last, because CI may keep only the end of the log.
sum_up() {
    local name
    for name in "${BAD[@]}"; do explain "$name"; done
    section "in all"
    for name in "${BAD[@]}"; do report "$name" names; done
    [ ${#BAD[@]} -eq 0 ] || echo "not good: ${BAD[*]}"
    echo "($((SECONDS)) s)"
    echo "all: $PASSED passed, $FAILED failed, $SKIPPED skipped"
    [ ${#BAD[@]} -eq 0 ] && [ "$FAILED" = 0 ] && [ "$PASSED" -gt 0 ]
}
