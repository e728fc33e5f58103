//! The `-o` lists of local and remote mounts. The options that a mount passes on must parse to the same values.

use nexus_mount::mounting::MountOptions;
use nexus_mount::remote::RemoteOptions;

pub fn seeds() -> Vec<Vec<u8>> {
    let lists = [
        "ro,noatime,nodiratime,noexec,nosuid,nodev,sync,dirsync,nosymfollow,allow_other,_netdev,x-systemd.automount",
        r#"uid=root,gid=1_000,subdir=a\,b,data=/srv,as=bob,context="u:r:t:s0:c1,c2""#,
        "cache_size=1.5G,memory=256 MiB,backlog=1e9,max_read=64k",
        "listen=:7421,http=9742,advertise=nexus://node.example/,advertise=[fe80::1%eth0]:1,advertise=192.0.2.1",
        "transport=io_uring,consistency=close-to-open,zone_errno=EROFS,zone_commit=async,full=wait",
        "zone_timeout=1m30s,zone_timeout=00:01:30,zone_timeout=PT5M",
        r#"server="a:1,b:2",token_file=/token,tls_ca=~root/ca,server_timeout=2 hours"#,
    ];
    lists.map(Vec::from).into()
}

/// Whether parsing could send a query to a name server.
pub(crate) fn may_resolve_a_host(list: &str) -> bool {
    let is_numeric = |value: &str| value.chars().take_while(|c| *c != ',').all(|c| c.is_ascii_digit() || c == ':');
    let mut rests = ["listen", "http"].into_iter().flat_map(|name| list.split(name).skip(1));
    // A part without a comma ends at the next occurrence of the name, which is then part of the value.
    !rests.all(|rest| rest.contains(',') && rest.strip_prefix('=').is_some_and(is_numeric))
}

pub fn run(input: &[u8]) -> bool {
    let list = String::from_utf8_lossy(input);
    if may_resolve_a_host(&list) {
        return false;
    }
    let remote = RemoteOptions::parse(&list, true);
    let Ok(options) = MountOptions::parse(&list) else { return remote.is_ok() };
    if let Ok(remote) = remote {
        assert_eq!(remote.mount, options);
    }
    let passed_on = |options: &MountOptions| {
        let addresses = options.advertise.iter().map(|address| format!("advertise={address}"));
        options.flag_words().into_iter().map(str::to_owned).chain(addresses).collect::<Vec<_>>().join(",")
    };
    assert_eq!(passed_on(&MountOptions::parse(&passed_on(&options)).unwrap()), passed_on(&options));
    true
}
