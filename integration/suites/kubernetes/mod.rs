//! The CSI driver through its socket, the Helm chart, and both on a real kubelet. Publishing the chart and the image.

use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, needs_feature};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/kubernetes");

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let driver = |name, test: &'static str| {
        Case::new(name, move |lab| {
            let isolated = Tool::new("unshare").args(["--mount", "--net", "--pid", "--mount-proc", "--kill-child"]);
            run(lab, isolated.args(["python3", "-B"]).arg(Path::new(HERE).join("driver.py")).arg(test))
        })
    };
    let script = |name| Tool::new("bash").arg(Path::new(HERE).join(name));
    vec![
        driver("the driver registers itself, and has probes and metrics", "registration"),
        driver("an ordinary user works in each kind of volume", "kinds"),
        driver("bad attributes, targets and tokens are refused and leave nothing", "refusals"),
        driver("repeated and concurrent calls make one mount and one branch", "repeats"),
        driver("a token stays secret, and is renewed", "tokens"),
        driver("mounts outlive the driver's cgroup", "cgroup")
            .requires(|_| needs_feature("cgroup v2", "test -w \"$(findmnt -nft cgroup2 -o TARGET)\"")),
        driver("a dead daemon and a reboot leave nothing", "crashes"),
        driver("no work goes to the node's disk unnoticed", "bare_target"),
        driver("a remount does not replace a removed branch", "removed_branch"),
        driver("fsGroup owns the files, an expiry is announced, and volumes are limited", "settings"),
        driver("each member of fsGroup works as the owner", "fs_group"),
        driver("a merge names the files that an evicted pod was writing", "eviction"),
        driver("a volume waits until the server knows that its branch is complete", "unconfirmed_end"),
        driver("unsent changes wait for the server", "outage"),
        driver("no call fails while the server is replaced", "server_stops"),
        driver("changes that are given up are reported", "losses"),
        driver("a revoked token or an expired branch does not keep a volume", "rights_end"),
        driver("a copy of the mount does not keep its daemon", "copies").long(),
        Case::new("the chart passes its lints, and renders each option", move |lab| run(lab, script("chart.sh")))
            .requires(|lab| lab.needs_tool("helm/bin/helm")),
        Case::new("a release is assembled, and pushed to a registry", |lab| {
            let isolated = Tool::new("unshare").args(["--mount", "--net", "--pid", "--mount-proc", "--kill-child"]);
            run(lab, isolated.arg("bash").arg(Path::new(HERE).join("release.sh")))
        })
        .requires(|lab| {
            lab.needs_tool("helm/bin/helm")?;
            needs_feature("skopeo and docker-registry", "command -v skopeo && command -v docker-registry")
        }),
        Case::new("the chart works on a kubelet", move |lab| {
            run(lab, script("cluster.sh").arg(Path::new(HERE).join("pods.sh")).timeout_s(1800))
        })
        .slow()
        .requires(|lab| {
            lab.needs_tool("kubernetes/installed")?;
            needs_feature("cgroup v1 on x86-64", "test -w /sys/fs/cgroup/memory -a $(uname -m) = x86_64")
        })
        .long(),
    ]
}

fn run(lab: &Lab, test: Tool) -> Check {
    let scratch = Scratch::new(&lab.scratch, "csi")?;
    let test = test.within(scratch.path()).env("PROGRAM", &lab.binary).env("TOOLS", lab.tools.with_file_name(""));
    let ended = test.run()?;
    ensure!(ended.code == 0, "exited with {}:\n{}\n{}", ended.code, ended.out, ended.err);
    print!("{}", ended.out);
    Ok(())
}
