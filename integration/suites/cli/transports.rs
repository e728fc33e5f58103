//! Choosing, reporting and rejecting FUSE transports.

use std::fs;
use std::io::ErrorKind;

use super::ordinary_user::as_nobody;
use super::sandbox::Sandbox;

/// The transports that this machine supports. These tests do not enable io_uring themselves.
fn transports() -> Vec<&'static str> {
    let is_on = fs::read_to_string("/sys/module/fuse/parameters/enable_uring").is_ok_and(|state| state.trim() == "Y");
    if !is_on {
        println!("FUSE over io_uring is not on here: only /dev/fuse is tested");
    }
    if is_on { vec!["device", "io_uring"] } else { vec!["device"] }
}

/// The text of `status` for the mount `m`, and the mount's JSON.
fn reported(sandbox: &Sandbox) -> (String, serde_json::Value) {
    let json: serde_json::Value = serde_json::from_str(&sandbox.ok(&["status", "--json", "m"])).unwrap();
    (sandbox.ok(&["status", "--verbose", "m"]), json[0]["running"]["mounts"][0].clone())
}

#[test]
#[ignore = "needs root"]
fn status_reports_the_transport_chosen_by_flag_or_option() {
    for transport in transports() {
        let option = format!("transport={transport}");
        for words in [["--transport", transport], ["-o", &option]] {
            let sandbox = Sandbox::new();
            sandbox.ok(&[&["mount", "m", "--data", "d"][..], &words].concat());
            let (text, mount) = reported(&sandbox);
            assert!(text.contains(&format!("Transport:   {transport}")), "{words:?}: {text}");
            assert_eq!(mount["transport"], transport);
            assert_eq!(mount["transport_note"].is_null(), transport == "io_uring", "{mount}");
            fs::write(sandbox.at("m/file"), "x").unwrap();
            assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "x");
            sandbox.ok(&["umount", "m"]);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn an_unknown_transport_is_rejected() {
    let sandbox = Sandbox::new();
    sandbox
        .run(&["mount", "m", "--data", "d", "--transport", "pigeon"])
        .failed(2, &["pigeon", "auto, device, io_uring or fuser"]);
    sandbox.run(&["mount", "m", "--data", "d", "--transport", ""]).failed(2, &["--transport"]);
    sandbox
        .run(&["mount", "m", "--data", "d", "-o", "transport=pigeon"])
        .failed(1, &["transport=pigeon", "auto, device, io_uring or fuser"]);
    sandbox.run(&["mount", "m", "--data", "d", "-o", "transport"]).failed(1, &["transport=VALUE"]);
    assert!(!sandbox.at("d").exists() && !sandbox.at("m").exists(), "nothing may be made");
}

/// The module parameter is machine-wide, so the test only makes it appear off or missing.
#[test]
#[ignore = "needs root"]
fn io_uring_is_rejected_where_linux_does_not_offer_it() {
    let seem = |disguise: &str, words: &str| {
        let sandbox = Sandbox::new();
        let ended = sandbox.script(&format!(
            r#"
            echo N > switch; mkdir empty
            unshare --mount --propagation private sh -euc '
                cd "$BOX"; {disguise}
                exec "$PROGRAM" mount m --data d {words}
            '
            "#
        ));
        (sandbox, ended)
    };
    let parameters = "/sys/module/fuse/parameters";
    if !fs::exists(format!("{parameters}/enable_uring")).unwrap() {
        let sandbox = Sandbox::new();
        sandbox.run(&["mount", "m", "--data", "d", "--transport", "io_uring"]).failed(1, &["Linux 6.14"]);
        return;
    }
    let off = format!("mount --bind switch {parameters}/enable_uring");
    let none = format!("mount --bind empty {parameters}");
    let how = format!("echo Y | sudo tee {parameters}/enable_uring");
    for (disguise, sentence) in [(&off, how.as_str()), (&none, "the kernel has none (Linux 6.14")] {
        for words in ["--transport io_uring", "-o transport=io_uring", "-f --transport io_uring"] {
            let (sandbox, ended) = seem(disguise, words);
            ended.failed(1, &["FUSE over io_uring is not available", sentence]);
            assert!(!sandbox.at("d").exists() && !sandbox.at("m").exists(), "nothing may be made: {words}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_remount_works_on_each_transport_and_cannot_change_it() {
    for transport in transports() {
        let sandbox = Sandbox::new();
        sandbox.ok(&["mount", "m", "--data", "d", "--transport", transport]);
        let file = sandbox.at("m/file");
        fs::write(&file, "x").unwrap();
        // mount(8) repeats the transport option from fstab on a remount.
        sandbox.ok(&["mount", "m", "-o", &format!("remount,ro,transport={transport}")]);
        assert_eq!(fs::write(&file, "y").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(fs::read_to_string(&file).unwrap(), "x");
        sandbox.ok(&["mount", "m", "-o", "remount,rw,transport=auto"]);
        fs::write(&file, "y").unwrap();

        let other = if transport == "device" { "io_uring" } else { "device" };
        let parts = ["can't be changed", transport, "unmount it", &format!("transport={other}")];
        sandbox.run(&["mount", "m", "-o", &format!("remount,ro,transport={other}")]).failed(1, &parts);
        sandbox.run(&["mount", "m", "-o", "remount,ro", "--transport", other]).failed(1, &parts);
        fs::write(&file, "z").expect("a refused remount changes nothing");
        assert_eq!(reported(&sandbox).1["transport"], transport);
    }
}

#[test]
#[ignore = "needs root"]
fn ordinary_users_can_use_each_transport() {
    for transport in transports() {
        let sandbox = Sandbox::new();
        let ended = as_nobody(
            &sandbox,
            "true",
            &format!(
                r#"
                nexus-fuse mount m --transport {transport}
                nexus-fuse status -v m | grep -q 'Transport:   {transport}'
                cp -r /etc/ld.so.conf.d m/copy
                diff -r /etc/ld.so.conf.d m/copy
                fusermount3 -u m
                nexus-fuse mount m --transport {transport}
                diff -r /etc/ld.so.conf.d m/copy
                nexus-fuse umount m
                nexus-fuse fsck
                "#
            ),
        );
        assert_eq!(ended.status, 0, "{transport}: {ended:?}");
        assert!(ended.out.contains("no damage"), "{ended:?}");
    }
}
