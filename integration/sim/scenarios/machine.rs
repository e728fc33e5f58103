//! Tests of the simulated machine itself. A fault that had no effect would let every other run pass.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime};

use nexus_sim_os::{self as os, Host};
use tokio::net::{TcpListener, TcpStream};

use super::{Scenario, sleep};
use crate::checks::backups::spare_host;
use crate::run::{Required, require};

const PORT: u16 = 80;

pub(super) fn all() -> Vec<Scenario> {
    vec![
        Scenario::new("machine-loses-only-unsynced-writes", power_loss),
        Scenario::new("machine-disk-fills-up", full_disk),
        Scenario::new("machine-clocks-follow-sleep-and-offsets", clocks),
        Scenario::new("machine-links-have-limits-and-cuts", links),
    ]
}

fn power_loss(_: u64) {
    const FILES: usize = 40;
    let host = spare_host("host");
    let path = move |number: usize| host.directory().join(number.to_string());
    let write = host.spawn(move || -> io::Result<()> {
        for number in 0..FILES {
            let mut file = File::create(path(number))?;
            file.write_all(b"synced")?;
            file.sync_all()?;
            file.write_all(b" and more")?;
        }
        Ok(())
    });
    write.join().expect("the host is running").required("write");
    host.cut_power();
    let texts: Vec<String> = (0..FILES).map(|number| fs::read_to_string(path(number)).required("read")).collect();
    let count = |wanted: &str| texts.iter().filter(|text| *text == wanted).count();
    let (lost, kept) = (count("synced"), count("synced and more"));
    require!(Scenario, lost > 0 && kept > 0 && lost + kept == FILES, "the files have {texts:?}");
}

fn full_disk(_: u64) {
    let host = spare_host("host");
    let path = host.directory().join("file");
    host.limit_free_space(Some(64 << 10));
    let written = fs::write(&path, vec![1; 128 << 10]);
    require!(Scenario, written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull), "{written:?}");
    // rustix makes this call without libc.
    let space = rustix::fs::statvfs(&path).required("statvfs");
    require!(Scenario, space.f_bavail == 0 && space.f_blocks * space.f_frsize == 1 << 30, "statvfs shows other sizes");
    host.limit_free_space(None);
    fs::write(&path, vec![1; 128 << 10]).required("write");
}

fn clocks(_: u64) {
    let boot_seconds = || rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
    let host = spare_host("host");
    let sleeper = host.spawn(move || {
        let (monotonic, boot, wall) = (Instant::now(), boot_seconds(), SystemTime::now());
        sleep(10.0);
        let wall_seconds = wall.elapsed().required("read the clock").as_secs();
        (monotonic.elapsed().as_secs(), (boot_seconds() - boot) / 10, wall_seconds)
    });
    sleep(1.0);
    host.suspend();
    sleep(100.0);
    host.set_clock_offset(1000);
    host.resume();
    let elapsed = sleeper.join();
    require!(Scenario, elapsed == Some((10, 11, 1110)), "the clocks have advanced by {elapsed:?}");
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().required("start a runtime").block_on(future)
}

/// How long a host takes to connect and to hand over a number of bytes.
fn send(from: Host, to: Host, bytes: usize) -> io::Result<Duration> {
    let transfer = async move {
        let began = os::now();
        let stream = TcpStream::connect((to.address(), PORT)).await?;
        let mut sent = 0;
        while sent < bytes {
            stream.writable().await?;
            match stream.try_write(&[0; 1 << 16]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => sent += written?,
            }
        }
        Ok(os::now() - began)
    };
    from.spawn(|| block_on(transfer)).join().expect("the host is running")
}

async fn discard_all(host: Host) -> io::Result<()> {
    let listener = TcpListener::bind((host.address(), PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(async move {
            while stream.readable().await.is_ok() {
                match stream.try_read(&mut [0; 1 << 16]) {
                    Ok(1..) => {}
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Ok(0) | Err(_) => return,
                }
            }
        });
    }
}

fn links(_: u64) {
    let (client, server) = (spare_host("client"), spare_host("server"));
    let fails_with = |kind| send(client, server, 0).is_err_and(|error| error.kind() == kind);
    require!(Scenario, fails_with(io::ErrorKind::ConnectionRefused), "a connection opens without a listener");
    server.spawn(move || block_on(discard_all(server)));
    sleep(1.0);
    // The send buffer takes at most 4 MiB of it.
    client.change_link(|link| link.bytes_per_second = 1 << 20);
    let seconds = send(client, server, 10 << 20).required("send").as_secs();
    require!(Scenario, (5..=10).contains(&seconds), "10 MiB at 1 MiB/s take {seconds} s");
    sleep(10.0);
    client.change_link(|link| link.delay = Duration::from_secs(1));
    require!(Scenario, send(client, server, 0).required("connect").as_secs() == 2, "a connection takes no round trip");
    server.set_cut_to(client, true);
    require!(Scenario, fails_with(io::ErrorKind::TimedOut), "a connection opens although no reply gets through");
    server.set_cut_to(client, false);
    server.change_link(|link| link.accepts_connections = false);
    require!(Scenario, fails_with(io::ErrorKind::TimedOut), "a connection opens to a host behind NAT");
}
