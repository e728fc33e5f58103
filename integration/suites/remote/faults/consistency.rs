//! Close-to-open consistency among two clients and the server's own mount.

use std::time::{Duration, Instant};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::{Proxy, Server};

use super::Program;

/// The round trip of the far client. Its calls start before the invalidations of earlier changes have arrived.
const ROUND_TRIP: Duration = Duration::from_millis(8);

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("an open sees what was closed on any other mount", |lab| in_all_pairs(lab, close_to_open)),
        Case::new("a name that another client has removed can be created again", |lab| in_all_pairs(lab, recreate))
            .long(),
        Case::new("new names can be made while another client moves directories", |lab| in_all_pairs(lab, make)),
        Case::new("a file that is replaced by rename is never missing", |lab| in_all_pairs(lab, replace)),
        Case::new("a rename finds its source in a directory that was just replaced", |lab| in_all_pairs(lab, rename)),
        Case::new("a mount of a branch caches names, and still sees the changes of another", in_a_branch),
        Case::new("an exclusive create needs no lookup, and still finds a name taken", exclusive_create),
    ]
}

/// Runs `check` for each ordered pair of mounts, in a new directory.
pub fn in_all_pairs(lab: &Lab, check: fn(&mut Program, &mut Program) -> Check) -> Check {
    let server = Server::mounted(lab)?;
    let (token, proxy) = (server.user("bob", "editor", "/")?, Proxy::start(server.address())?);
    proxy.delay(ROUND_TRIP);
    let (near, far) = (server.client(&token)?, server.client_via(proxy.address(), &token, "")?);
    let mut programs = Vec::new();
    for (name, mount) in [("server", &server.daemon), ("near", &near), ("far", &far)] {
        programs.push((name, Program::start(mount.point())?));
    }
    for pair in [[0, 1], [1, 0], [0, 2], [2, 0], [1, 2], [2, 1]] {
        let [(first, one), (second, other)] = programs.get_disjoint_mut(pair)?;
        let dir = format!("{first}-{second}");
        one.run(&format!("os.chdir(sys.argv[1]); os.mkdir('{dir}'); os.chdir('{dir}')"))?;
        other.run(&format!("os.chdir(sys.argv[1] + '/{dir}')"))?;
        check(one, other).during(dir)?;
    }
    drop(programs);
    server.finish([near, far])
}

fn in_a_branch(lab: &Lab) -> Check {
    /// A call that takes less has not asked the server.
    const LONG_TRIP: Duration = Duration::from_secs(4);
    let server = Server::mounted(lab)?;
    std::fs::create_dir(server.path("app"))?;
    server.ok("agent add worker --write app")?;
    server.ok("branch create app task")?;
    let token = server.token("agent:worker --branch task")?;
    let proxy = Proxy::start(server.address())?;
    proxy.delay(ROUND_TRIP);
    let clients = [server.client(&token)?, server.client_via(proxy.address(), &token, "")?];
    let mut near = Program::start(clients[0].point())?;
    let mut far = Program::start(clients[1].point())?;
    for (number, check) in [close_to_open, make, replace, rename].into_iter().enumerate() {
        near.run(&format!("os.chdir(sys.argv[1]); os.mkdir('{number}'); os.chdir('{number}')"))?;
        far.run(&format!("os.chdir(sys.argv[1] + '/{number}')"))?;
        check(&mut near, &mut far)?;
    }

    far.run("write('known', 'text'); read('known'); os.stat('known')")?;
    proxy.delay(LONG_TRIP);
    let began = Instant::now();
    far.gives("os.stat('known').st_size", "4")?;
    ensure!(began.elapsed() < LONG_TRIP, "the name is looked up again");
    proxy.delay(ROUND_TRIP);
    drop((near, far));
    server.finish(clients)
}

fn exclusive_create(lab: &Lab) -> Check {
    /// Long enough for the time of a call to tell its number of round trips.
    const LONG_TRIP: Duration = Duration::from_secs(2);
    const CREATE: &str = "def create(path): os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))";
    let server = Server::mounted(lab)?;
    let proxy = Proxy::start(server.address())?;
    let client = server.client_via(proxy.address(), &server.user("bob", "editor", "/")?, "")?;
    let mut near = Program::start(server.daemon.point())?;
    let mut far = Program::start(client.point())?;
    near.run("os.chdir(sys.argv[1]); os.makedirs('same/same'); os.symlink('same', 'link'); write('taken', 'old')")?;
    far.run("os.chdir(sys.argv[1])")?;
    far.run(CREATE)?;
    far.gives("create('taken')", "EEXIST")?;
    far.gives("read('taken')", "old")?;
    // The directories on the way have the name of the new file.
    far.gives("create('link/same/same')", "ok")?;
    far.gives("create('same/same')", "EEXIST")?;
    far.gives("create('link')", "EEXIST")?;

    // Linux tells a thread's call only once that sleeps, so a busy machine can cost a lookup.
    proxy.delay(LONG_TRIP);
    let mut quickest = Duration::MAX;
    for number in 0..3 {
        let began = Instant::now();
        far.run(&format!("kept = os.open('new{number}', os.O_CREAT | os.O_EXCL | os.O_WRONLY)"))?;
        quickest = quickest.min(began.elapsed());
    }
    ensure!(quickest < 2 * LONG_TRIP, "an exclusive create takes {quickest:?}");
    proxy.delay(Duration::ZERO);
    drop((near, far));
    server.finish([client])
}

fn close_to_open(writer: &mut Program, reader: &mut Program) -> Check {
    reader.gives("read('d/f')", "ENOENT")?;
    for (change, content) in [
        ("os.mkdir('d'); write('d/f', 'one')", "one"),
        ("write('d/f', 'two', 'r+')", "two"),
        ("write('d/f', '+more', 'a')", "two+more"),
        ("write('d/f', 'cut')", "cut"),
        ("replace('d/f', 'new')", "new"),
        ("os.mkdir('e'); write('e/f', 'other'); os.rename('d', 'old'); os.rename('e', 'd')", "other"),
        ("os.rename('d', 'moved')", "ENOENT"),
        ("os.rename('old', 'd')", "new"),
        ("os.unlink('d/f')", "ENOENT"),
    ] {
        writer.run(change)?;
        reader.gives("read('d/f')", content).during(change)?;
    }
    reader.gives("sorted(os.listdir()), os.listdir('d')", "(['d', 'moved'], [])")?;

    // Appends go to the end of the file, not to the end that the client knows.
    for (first, second) in [("a", "b"), ("c", "d")] {
        writer.run(&format!("write('log', '{first}', 'a')"))?;
        reader.run(&format!("write('log', '{second}', 'a')"))?;
    }
    reader.gives("read('log')", "abcd")?;

    reader.run("f = hold('log'); get(f)")?;
    writer.run("write('log', 'longer'); os.chmod('log', 0o600)")?;
    reader.comes_to_give("os.fstat(f).st_size, oct(os.fstat(f).st_mode), get(f)", "(6, '0o100600', 'longer')")?;
    writer.run("os.unlink('log')")?;
    reader.comes_to_give("os.fstat(f).st_nlink, get(f)", "(0, 'longer')")
}

fn recreate(remover: &mut Program, creator: &mut Program) -> Check {
    for (create, remove) in [("write('f', '', 'x')", "os.unlink('f')"), ("os.mkdir('d')", "os.rmdir('d')")] {
        creator.run(create)?;
        creator.gives(create, "EEXIST")?;
        remover.run(remove)?;
        // Linux derives EEXIST from a cached lookup, so it lasts until the invalidation arrives.
        creator.comes_to_give(create, "ok")?;
    }
    Ok(())
}

/// Linux does not repeat these calls if their last lookup gives ESTALE.
fn make(mover: &mut Program, maker: &mut Program) -> Check {
    maker.run("os.mkdir('moving'); write('f', '')")?;
    for call in ["os.mkdir('d')", "os.symlink('f', 's')", "os.link('f', 'l')", "os.mkfifo('p')"] {
        maker.run("assert os.path.isdir('moving')")?;
        mover.run("os.rename('moving', 'moved'); os.rename('moved', 'moving')")?;
        maker.run(call)?;
    }
    Ok(())
}

/// With a descriptor, Python calls renameat(2), as it always does on ARM64.
fn rename(mover: &mut Program, renamer: &mut Program) -> Check {
    renamer.run("os.mkdir('d'); here = os.open('.', os.O_RDONLY)")?;
    for call in ["os.rename('d/f', 'f')", "os.rename('d/f', 'f', src_dir_fd=here)"] {
        mover.run("os.mkdir('e'); write('e/f', '')")?;
        renamer.run("assert os.listdir('d') == []")?;
        mover.run("os.rename('d', 'old'); os.rename('e', 'd')")?;
        renamer.run(call)?;
    }
    renamer.run("os.close(here)")
}

fn replace(writer: &mut Program, reader: &mut Program) -> Check {
    writer.run("write('f', '0 ' * 100)")?;
    reader.send("watch('f')")?;
    writer.run("for n in range(1, 16): replace('f', f'{n} ' * 100)")?;
    let answer = reader.stop_loop()?;
    ensure!(answer == "ok", "the reader got {answer}");
    reader.gives("read('f')[:3]", "15 ")
}
