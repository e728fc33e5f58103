//! Installs the .deb, the tarball and what `scripts/install` ships, and mounts and undoes a run with each. Runs the image.
//!
//! Each installation happens in a private mount namespace with overlays on the system directories, so the machine does
//! not change. `NEXUS_PACKAGE_BINARY` names the program to ship; the default is the one under test.

use std::path::Path;
use std::process::Command;

use super::sandbox::{Ended, PROGRAM, Sandbox};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts");
const IMAGE_TEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/suites/cli/image.sh");
const BUILD_TEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../integration/suites/cli/release_build.sh");

/// Sets up the overlays, and defines `check PREFIX`, which verifies an installation and uses it.
const PRELUDE: &str = r#"
    # Copies of other tests' mounts would keep their volumes open.
    findmnt -rn -t fuse.nexus -o TARGET | xargs -r umount -icl || true
    mkdir -p layers m
    mount -t tmpfs none layers
    for dir in /usr /sbin /etc/apparmor.d /var/lib/dpkg; do
        if [ -L $dir ] || [ ! -d $dir ]; then continue; fi
        mkdir -p "layers$dir/upper" "layers$dir/work"
        mount -t overlay none -o "lowerdir=$dir,upperdir=layers$dir/upper,workdir=layers$dir/work" $dir
    done
    rm -f /sbin/mount.fuse.nexus /sbin/umount.fuse.nexus

    check() {
        program=$1/bin/nexus-fuse unit=$1/lib/systemd/system/nexus@.service
        test "$(readelf --sections --wide "$program" | grep -cE '\.symtab|\.debug_line')" = 0
        ls "$1"/share/man/man1/nexus-fuse-mount.1* "$1"/share/zsh/*/_nexus-fuse "$1/share/nexus-fuse/alerts.yml" \
            "$1/share/bash-completion/completions/nexus-fuse" "$1/share/fish/vendor_completions.d/nexus-fuse.fish"
        grep "^ExecStart=$program mount " "$unit"
        grep "^ExecReload=$program restart " "$unit"
        if command -v systemd-analyze; then systemd-analyze verify --man=no "$unit"; fi
        # The server guide's addition to the unit, as it is written.
        mkdir -p units/nexus@default.service.d
        cp "$unit" units/
        sed -n '/^\[Service\]$/,/^```$/{/```/!p}' "$SCRIPTS/../docs/guide/server.md" > units/nexus@default.service.d/override.conf
        grep -e '^ExecStart=.* --serve ' units/nexus@default.service.d/override.conf
        # systemd looks for a bare name only below /usr and /usr/local, where the README and the packages install it.
        case $1 in /usr | /usr/local) ;; *) ln -sf "$program" /usr/local/sbin/nexus-fuse ;; esac
        if command -v systemd-analyze; then SYSTEMD_UNIT_PATH=$PWD/units: systemd-analyze verify --man=no nexus@default.service; fi
        rm -f /usr/local/sbin/nexus-fuse

        rm -rf volume
        mount -t fuse.nexus "$PWD/volume" m
        test "$(readlink "/proc/$(sed -n 's/^pid //p' volume/LOCK)/exe")" = "$program"
        echo content > m/file
        umount m
        "$program" mount m --data volume
        test "$(cat m/file)" = content
        "$program" umount m
        TMPDIR=$PWD "$SCRIPTS/../integration/suites/cli/installed.sh" "$program"
    }
"#;

fn binary() -> String {
    std::env::var("NEXUS_PACKAGE_BINARY").unwrap_or_else(|_| PROGRAM.to_owned())
}

/// Runs a shell script after [`PRELUDE`], in a new mount namespace. It must succeed.
#[track_caller]
fn run_isolated(sandbox: &Sandbox, script: &str) {
    let mut command = sandbox.command("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-euxc", &format!("{PRELUDE}{script}")]);
    let ended = Ended::of(command.env("SCRIPTS", SCRIPTS).env("BINARY", binary()).output().unwrap());
    assert_eq!(ended.status, 0, "{}\n{}", ended.out, ended.err);
}

/// Runs a server and its clients from the container image in the sandbox.
fn run_image(sandbox: &Sandbox) {
    if !["/usr/sbin/runc", "/usr/bin/skopeo", "/usr/bin/umoci"].iter().all(|tool| Path::new(tool).exists()) {
        eprintln!("skipped: running the image needs runc, skopeo and umoci, which scripts/test installs");
        return;
    }
    let mut command = sandbox.command("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", IMAGE_TEST, SCRIPTS]);
    let ended = Ended::of(command.output().unwrap());
    assert_eq!(ended.status, 0, "{}\n{}", ended.out, ended.err);
}

#[test]
#[ignore = "needs root"]
fn the_deb_and_the_tarball_install_and_mount_and_the_image_runs() {
    if !Path::new("/usr/bin/dpkg-shlibdeps").exists() {
        eprintln!("skipped: building the packages needs dpkg-dev");
        return;
    }
    let sandbox = Sandbox::new();
    // Not `Sandbox::command`: cargo needs the real home directory.
    let mut package = Command::new(format!("{SCRIPTS}/package"));
    package.args(["--binary", &binary(), "--out"]).arg(sandbox.path()).env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    package.env("GZIP", "-1");
    let built = Ended::of(package.output().unwrap());
    assert_eq!((built.status, built.out.lines().count()), (0, 3), "{built:?}");

    // Triggers would write outside the overlays, and container images configure dpkg to leave out man pages.
    run_isolated(
        &sandbox,
        r#"
        dpkg-deb --field nexus-fuse_*.deb Depends | grep 'libc6 (>= .*, fuse3$'
        dpkg --log=/dev/null --no-triggers --path-include='*' --install nexus-fuse_*.deb
        test -z "$(dpkg --verify nexus-fuse)"
        grep '^redb v' /usr/share/doc/nexus-fuse/copyright
        zgrep '^==== redb v' /usr/share/doc/nexus-fuse/third-party-notices.gz
        check /usr
        dpkg --log=/dev/null --no-triggers --remove nexus-fuse
        test ! -e /usr/bin/nexus-fuse -a ! -L /sbin/mount.fuse.nexus -a -e volume/FORMAT
        "#,
    );
    run_isolated(
        &sandbox,
        r#"
        tar -xf nexus-fuse-*.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
        ln -sf /usr/local/sbin/*mount.fuse.nexus /sbin/
        check /usr/local
        /usr/bin/python3 "$SCRIPTS/packaging/sbom.py" nexus-fuse-*.oci.tar > bill
        grep pkg:cargo/redb@ bill
        grep /libc6@ bill
        "#,
    );
    run_image(&sandbox);
}

#[test]
#[ignore = "needs root"]
fn the_install_script_installs_and_removes_every_file() {
    run_isolated(
        &Sandbox::new(),
        r#"
        export PREFIX=/usr/local/nexus-test
        "$SCRIPTS/install" --binary "$BINARY"
        check $PREFIX
        "$SCRIPTS/install" --remove
        test -z "$(find $PREFIX ! -type d)" -a ! -L /sbin/mount.fuse.nexus -a -e volume/FORMAT
        "#,
    );
}

#[test]
#[ignore = "needs root"]
fn the_package_script_reuses_the_build_of_the_install_script() {
    let ended = Ended::of(Command::new("bash").arg(BUILD_TEST).output().unwrap());
    assert_eq!(ended.status, 0, "{}\n{}", ended.out, ended.err);
}

#[test]
#[ignore = "needs root"]
fn the_package_script_rejects_bad_arguments() {
    let sandbox = Sandbox::new();
    let run = |args: &[&str]| Ended::of(sandbox.command(format!("{SCRIPTS}/package")).args(args).output().unwrap());
    run(&["--binary"]).failed(2, &["usage: scripts/package"]);
    run(&["--format", "rpm"]).failed(2, &["usage: scripts/package"]);
    run(&["--binary", "missing"]).failed(1, &["missing is not an executable file"]);
    run(&["--target", "aarch64-apple-darwin"]).failed(1, &["cannot build for aarch64-apple-darwin"]);
    if cfg!(target_arch = "x86_64") {
        run(&["--target", "aarch64-unknown-linux-gnu", "--binary", PROGRAM]).failed(1, &["X86-64, not for aarch64"]);
    }
}

#[test]
#[ignore = "needs root"]
fn the_package_script_names_a_missing_busybox_before_it_builds() {
    let script = r#"
        mkdir -p layers tools
        mount -t tmpfs none layers
        for dir in /usr/bin /bin; do
            if [ -L $dir ]; then continue; fi
            mkdir -p "layers$dir/upper" "layers$dir/work"
            mount -t overlay none -o "lowerdir=$dir,upperdir=layers$dir/upper,workdir=layers$dir/work" $dir
        done
        rm -f /usr/bin/busybox /bin/busybox
        # A build would fail with another message.
        ln -s /bin/false tools/cargo
        PATH=$PWD/tools:$PATH exec "$0/package"
    "#;
    let sandbox = Sandbox::new();
    let output = sandbox.command("unshare").args(["--mount", "sh", "-euc", script, SCRIPTS]).output().unwrap();
    Ended::of(output).failed(1, &["are missing: apt-get install busybox"]);
}
