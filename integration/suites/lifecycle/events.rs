//! The steps of a seeded run: the first files, each event, and the file work between the events.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_harness::close::close;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::proxy::Link;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::process::Signal;

use super::backups::Scope;
use super::bucket::Request;
use super::checks::{self, Fault};
use super::damage::{self, Place};
use super::members::{self, COUNT, Mode};
use super::plan::{Event, Length, Plan};
use super::work::{Data, Work, area, notes};
use super::zone::Zone;

/// The file operations in a step of random work.
const OPERATIONS: usize = 5;
/// An attribute that stands for the metadata of some hundred files, and costs the comparisons nothing.
const PADDING: &str = "user.padding";
const PADDING_BYTES: usize = 50_000;
/// The small files of each area at the start.
const FIRST_FILES: u64 = 10;
/// Their number in a large share. With padding, they are more than the three memtables that `--memory 32M` lets a replica
/// hold, so the import has to wait for a checkpoint.
const LARGE_FIRST_FILES: u64 = 25;
/// The paddings that a member misses. At [`SLOW_LINK`], they take longer than the three seconds of a read barrier.
const BACKLOG: u64 = 30;
const SLOW_LINK: &str = "2mbit";
/// Longer than the others wait before they elect a new leader, and revoke a delegation.
const PAUSE: Duration = Duration::from_secs(6);
/// Enough changes in a row for a member to get a write delegation.
const DRAFTS: usize = 40;
/// The size of a file in which a byte flips.
const FLIPPED_BYTES: u64 = 40_000;
/// Its size if a segment of the usual size must be sealed.
const SEALED_BYTES: u64 = 24 << 20;
/// How often such a file is written before its bytes must be in the wanted place.
const FLIP_ATTEMPTS: u32 = 4;
/// The files that fill several objects, and of which most are deleted to cause a collection.
const COLLECTED_FILES: usize = 16;
const COLLECTED_BYTES: u64 = 50_000;

/// How a leader is kept from its work until it has been deposed.
#[derive(Clone, Copy, Debug)]
enum Absence {
    Suspended,
    Killed,
}

struct Player<'a> {
    zone: &'a mut Zone,
    random: Random,
    length: Length,
    mode: Mode,
}

/// Takes all steps of a plan.
pub fn play(zone: &mut Zone, plan: &Plan) -> Check {
    let mut player = Player { zone, random: Random::new(!plan.seed), length: plan.length, mode: plan.setup.mode };
    player.share(plan.events.contains(&Event::LargeShare))?;
    for event in &plan.events {
        player.work(None)?;
        player.event(*event)?;
    }
    player.work(None)?;
    player.zone.remount()
}

impl Player<'_> {
    fn event(&mut self, event: Event) -> Check {
        let member = self.member(None);
        match event {
            Event::LargeShare => Ok(()),
            Event::Pause => self.pause(member),
            Event::Partition => self.partition(member),
            Event::Crash => self.crash(member),
            Event::SlowReturn => self.slow_return(member),
            Event::FullDisk => self.full_disk(member),
            Event::FlipSegment => self.flip(Place::Segment),
            Event::FlipBlob => self.flip(Place::Blob),
            Event::FlipReplica => self.flip(Place::Replica),
            Event::FlipAll => self.flip_all(),
            Event::Replace => self.zone.replace(member),
            Event::Leave => {
                self.zone.recover(format!("member {member} leaves"), |zone| zone.members.leave(member))?;
                self.zone.join_all()
            }
            Event::Gc => self.zone.step("all members collect garbage", |zone| {
                (0..COUNT).try_for_each(|number| zone.members.run(number, &["gc"]).map(drop))
            }),
            Event::Backup => self.zone.back_up(),
            Event::Restore => self.zone.restore(),
            Event::PauseCollector => self.depose_collectors(member, Absence::Suspended),
            Event::KillCollector => self.depose_collectors(member, Absence::Killed),
            Event::Outage => self.outage(),
            Event::KeptBackups => self.kept_backups(member),
        }
    }

    /// Draws a member.
    fn member(&mut self, except: Option<usize>) -> usize {
        let others: Vec<usize> = (0..COUNT).filter(|number| Some(*number) != except).collect();
        self.random.pick(&others)
    }

    fn steps_of_work(&self) -> usize {
        if self.length == Length::Short { 1 } else { 3 }
    }

    /// Some steps of random work, which keep away from the member that a fault affects, and from its area.
    fn work(&mut self, affected: Option<usize>) -> Check {
        for _ in 0..self.steps_of_work() {
            let member = self.member(affected);
            let area = area(self.member(affected));
            self.work_in(member, &area)?;
        }
        Ok(())
    }

    /// A step of several operations. No other member reads between them, so they can be buffered and delegated.
    fn work_in(&mut self, member: usize, area: &Path) -> Check {
        self.zone.step(format!("member {member} works"), |zone| {
            for _ in 0..OPERATIONS {
                let work = Work::draw(&mut self.random, zone.oracle.root(), area)?;
                println!("        {work:?}");
                zone.apply(member, &work).during(format!("{work:?}"))?;
            }
            if matches!(zone.allowance.fault, Some(Fault::Absent(other) | Fault::CutOff(other)) if other != member) {
                // In an eventual zone, a member goes offline rather than wait for a slow election.
                wait_until("its offline changes are merged", Duration::from_secs(60), || {
                    let log = zone.members.at(member)?.mount.log()?;
                    Ok(log.rfind("offline; changes go to") <= log.rfind("online; the offline changes"))
                })?;
            }
            Ok(())
        })
    }

    fn share(&mut self, is_large: bool) -> Check {
        let random = &mut self.random;
        let count = if is_large { LARGE_FIRST_FILES } else { FIRST_FILES };
        let mut padded = Vec::new();
        self.zone.step("member 0 writes the first files", |zone| {
            for number in 0..COUNT {
                zone.apply(0, &Work::SmallFiles { directory: area(number), count: 0, seed: 0 })?;
                zone.apply(0, &Work::Write(notes(number), Data::new(random, 100)))?;
                for _ in 0..5 {
                    let work = Work::draw(random, zone.oracle.root(), &area(number))?;
                    zone.apply(0, &work)?;
                }
                let directory = area(number).join("first");
                let seed = random.next_u64() as u32;
                zone.apply(0, &Work::SmallFiles { directory: directory.clone(), count, seed })?;
                if is_large {
                    let directory = zone.members.at(0)?.zone.join(directory);
                    padded.extend((0..count).map(|file| directory.join(file.to_string())));
                }
            }
            padded.iter().try_for_each(|path| pad(path, 0))
        })?;
        self.zone.share()?;
        // Left in place, the padding would slow down every Raft snapshot.
        padded.iter().try_for_each(|path| Ok(removexattr(path, PADDING)?))
    }

    fn pause(&mut self, member: usize) -> Check {
        let path = notes(member);
        let data = Data::new(&mut self.random, 100);
        self.zone.step(format!("member {member} saves {path:?}, and is suspended at once"), |zone| {
            let machine = zone.members.at(member)?;
            // While others work in the zone, a delegation covers only the older files that change often.
            for _ in 0..DRAFTS {
                File::create(machine.zone.join(&path))?;
            }
            let mut file = File::create(machine.zone.join(&path))?;
            // The truncation commits before the write is made.
            std::thread::sleep(Duration::from_millis(200));
            file.write_all(&data.bytes())?;
            close(file)?;
            machine.signal(Signal::STOP)?;
            zone.begin(Fault::Absent(member));
            zone.apply_to_oracle(&Work::Truncate(path.clone(), 0))?;
            zone.apply_to_oracle(&Work::Write(path.clone(), data))?;
            if zone.members.setup.mode != Mode::Strong {
                zone.allowance.unsent = Some(path.clone());
            }
            let until = Instant::now() + PAUSE;
            is_missed(zone, member)?;
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
            Ok(())
        })?;
        self.work(Some(member))?;
        self.zone.recover(format!("member {member} continues"), |zone| {
            zone.members.at(member)?.signal(Signal::CONT)?;
            zone.members.await_sync()?;
            // A member that has missed too much cannot send an unsynced save. It must keep it, and say so.
            let kept = members::take_rejected(zone.members.at(member)?)?;
            if !kept.is_empty() {
                println!("        the zone has rejected the save");
                ensure!(zone.allowance.unsent.is_some(), "a strong zone has rejected a closed file");
                ensure!(kept.contains(&data.bytes()), "the rejected changes lack the saved bytes");
                zone.allowance.failed_save = Some(path);
            }
            Ok(())
        })
    }

    fn partition(&mut self, member: usize) -> Check {
        let is_eventual = self.mode == Mode::Eventual;
        self.zone.step(format!("member {member} is cut off"), |zone| {
            if is_eventual {
                let area = zone.members.at(member)?.zone.join(area(member));
                zone.members.at(member)?.program().args(["zone", "pin"]).arg(area).ok()?;
                checks::await_health(&zone.members)?;
            }
            zone.members.cluster.isolate(member)?;
            zone.begin(Fault::CutOff(member));
            is_missed(zone, member)
        })?;
        self.work(Some(member))?;
        if is_eventual {
            self.zone.allowance.unsent = Some(area(member));
            for _ in 0..self.steps_of_work() {
                self.work_in(member, &area(member))?;
            }
        } else if self.length == Length::Long {
            // It takes the whole `zone_timeout` to fail.
            self.try_to_save(member)?;
        }
        self.zone.recover("the partition ends", |zone| zone.members.cluster.heal())
    }

    fn crash(&mut self, member: usize) -> Check {
        self.zone.step(format!("member {member} is killed"), |zone| {
            zone.members.at_mut(member)?.mount.kill()?;
            zone.begin(Fault::Absent(member));
            is_missed(zone, member)
        })?;
        self.work(Some(member))?;
        self.zone.recover(format!("member {member} starts again"), |zone| zone.members.at_mut(member)?.start_again())
    }

    fn slow_return(&mut self, member: usize) -> Check {
        let colleague = self.member(Some(member));
        self.zone.step(format!("member {member} is unmounted, and misses many changes"), |zone| {
            zone.members.at_mut(member)?.stop()?;
            zone.begin(Fault::Absent(member));
            let root = &zone.members.at(colleague)?.zone;
            (0..BACKLOG).try_for_each(|seed| pad(root, seed))?;
            Ok(removexattr(root, PADDING)?)
        })?;
        self.zone.work(colleague, &Work::Edit(notes(colleague), Data::new(&mut self.random, 20)))?;
        // A member of an eventual zone may go offline instead of waiting, and its edit would then be a conflict.
        let path = notes(if self.mode == Mode::Eventual { member } else { colleague });
        let edit = Work::Edit(path.clone(), Data::new(&mut self.random, 20));
        self.zone.recover(format!("member {member} returns over a slow link, and at once: {edit:?}"), |zone| {
            zone.members.cluster.network(|hosts| hosts.limit_incoming(member, Some(SLOW_LINK)))?;
            zone.members.at_mut(member)?.start_again()?;
            zone.begin(Fault::Behind(member));
            zone.try_to_save(member, &path, &edit)?;
            zone.members.cluster.network(|hosts| hosts.limit_incoming(member, None))
        })
    }

    fn full_disk(&mut self, member: usize) -> Check {
        self.zone.step(format!("the disk of member {member} fills up"), |zone| {
            zone.begin(Fault::DiskFull(member));
            members::fill_disk(zone.members.at(member)?)
        })?;
        self.try_to_save(member)?;
        self.work(Some(member))?;
        self.zone.recover("the disk has space again", |zone| members::free_disk(zone.members.at(member)?))
    }

    fn try_to_save(&mut self, member: usize) -> Check {
        let path = notes(member);
        let save = Work::Save(path.clone(), Data::new(&mut self.random, 300_000));
        self.zone.step(format!("member {member} tries: {save:?}"), |zone| zone.try_to_save(member, &path, &save))
    }

    fn depose_collectors(&mut self, writer: usize, absence: Absence) -> Check {
        let requests: &[Request] = match (self.length, absence) {
            (Length::Short, Absence::Suspended) => &[Request::Deletion],
            (Length::Short, Absence::Killed) => &[Request::Upload],
            (Length::Long, _) => &[Request::Upload, Request::Deletion],
        };
        for request in requests {
            let collector = self.begin_collection(writer, *request)?;
            self.depose(collector, absence)?;
        }
        Ok(())
    }

    /// Makes garbage, and returns the member that collects it, whose `request` is held back. That is the leader, unless
    /// the leader has no access.
    fn begin_collection(&mut self, writer: usize, request: Request) -> Check<usize> {
        let directory = PathBuf::from(format!("collected-{:08x}", self.random.next_u64() as u32));
        let path = |number: usize| directory.join(number.to_string());
        self.zone.step(format!("member {writer} makes garbage, and the next {request:?} is held back"), |zone| {
            zone.apply(writer, &Work::SmallFiles { directory: directory.clone(), count: 0, seed: 0 })?;
            for number in 0..COLLECTED_FILES {
                zone.apply(writer, &Work::Write(path(number), Data::new(&mut self.random, COLLECTED_BYTES)))?;
            }
            zone.members.run(writer, &["flush"])?;
            zone.members.bucket()?.hold_next(request);
            for number in (0..COLLECTED_FILES).filter(|number| number % 8 != 0) {
                zone.apply(writer, &Work::Delete(path(number)))?;
            }
            zone.members.await_sync()?;
            let bucket = zone.members.bucket()?;
            wait_until("a member collects", zone.members.setup.timeout(), || Ok(bucket.held_member().is_some()))
        })?;
        let Some(collector) = self.zone.members.bucket()?.held_member() else { fail!("no request is held back") };
        Ok(collector)
    }

    /// The others finish the collection, and only then does the old collector's request arrive.
    fn depose(&mut self, collector: usize, absence: Absence) -> Check {
        self.zone.step(format!("member {collector} is {absence:?} during its collection"), |zone| {
            match absence {
                Absence::Suspended => zone.members.at(collector)?.signal(Signal::STOP)?,
                Absence::Killed => zone.members.at_mut(collector)?.mount.kill()?,
            }
            zone.begin(Fault::Absent(collector));
            is_missed(zone, collector)
        })?;
        self.work(Some(collector))?;
        // Only the last member can be without access.
        let successor = self.zone.members.other_than(collector)?;
        self.zone
            .step(format!("member {successor} collects"), |zone| zone.members.run(successor, &["gc"]).map(drop))?;
        self.zone.recover(format!("member {collector} returns, and its request arrives"), |zone| {
            zone.members.bucket()?.release();
            match absence {
                Absence::Suspended => zone.members.at(collector)?.signal(Signal::CONT),
                Absence::Killed => zone.members.at_mut(collector)?.start_again(),
            }
        })?;
        self.zone.step("the store is checked, and the caches are emptied", |zone| {
            zone.members.run(collector, &["flush"])?;
            zone.members.run(successor, &["fsck", "--deep"])?;
            on_all_files(zone, "evict")
        })
    }

    fn kept_backups(&mut self, member: usize) -> Check {
        let rounds = 2 * self.steps_of_work();
        self.zone.back_up()?;
        self.zone.step(format!("member {member} works while backups are kept, and each is mounted"), |zone| {
            let mut backups = zone.members.backups(3600)?;
            backups.start_at_newest()?;
            backups.record(zone.oracle.root())?;
            zone.members.run(0, &["zone", "store", "zone", "--keep-backups", "1h"])?;
            for _ in 0..rounds {
                for _ in 0..OPERATIONS {
                    let work = Work::draw(&mut self.random, zone.oracle.root(), &area(member))?;
                    for change in work.in_single_changes(zone.oracle.root())? {
                        zone.apply(member, &change)?;
                        backups.record(zone.oracle.root())?;
                    }
                }
                zone.members.run(member, &["flush"])?;
                zone.members.run(0, &["gc"])?;
            }
            ensure!(backups.list()?.len() > rounds, "only these backups are kept: {:?}", backups.list()?);
            backups.check(Scope::All)?;
            zone.members.run(0, &["zone", "store", "zone", "--keep-backups", "0"]).map(drop)
        })
    }

    fn outage(&mut self) -> Check {
        // The name sorts first, because a comparison ends at the first excused error.
        let written = PathBuf::from("0-outage");
        self.zone.step("the bucket goes down, and each member writes", |zone| {
            // Each read of uncached content would take a timeout.
            zone.members.run(0, &["flush"])?;
            zone.members.run(0, &["gc"])?;
            on_all_files(zone, "warmup")?;
            zone.members.bucket()?.set(Link::Down);
            let fault = Fault::BucketDown { written: written.clone() };
            zone.begin(fault.clone());
            zone.apply(0, &Work::Save(written.clone(), Data::new(&mut self.random, 100)))?;
            for number in (0..COUNT).rev() {
                zone.apply(number, &Work::Edit(written.clone(), Data::new(&mut self.random, 200_000)))?;
            }
            fault.is_reported_by(zone.members.at(0)?)
        })?;
        self.zone.recover("the bucket is back", |zone| {
            zone.members.bucket()?.set(Link::Up);
            Ok(())
        })
    }

    /// One copy is damaged, so no read may fail, and the zone must get its two good copies back.
    fn flip(&mut self, place: Place) -> Check {
        // The keeper's segments are uploaded within a second.
        let writer = self.member(if place == Place::Segment { self.zone.members.setup.keeper() } else { None });
        let mut file = Flipped::new(&mut self.random, writer);
        self.zone.step(format!("member {writer} writes {:?}, and a byte of a {place:?} flips", file.path), |zone| {
            file.write_and_flip(zone, place)
        })?;
        self.zone.recover("the damage is repaired", |zone| {
            let timeout = zone.members.setup.timeout();
            wait_until("two members have a good copy", timeout, || Ok(file.good_copies(zone)? >= 2))?;
            // Later steps need not read a large file.
            zone.apply(writer, &Work::Truncate(file.path.clone(), FLIPPED_BYTES))
        })
    }

    fn flip_all(&mut self) -> Check {
        let writer = self.member(self.zone.members.setup.keeper());
        let file = Flipped::new(&mut self.random, writer);
        self.zone.step(format!("member {writer} writes {:?}, and a byte of every copy flips", file.path), |zone| {
            file.write(zone)?;
            zone.begin(Fault::Damaged(file.path.clone()));
            let mut flipped = 0;
            for number in 0..COUNT {
                for place in Place::ALL {
                    flipped += file.flip_in(zone, number, place)?;
                }
            }
            ensure!(flipped >= 2, "a synced file has {flipped} copies");
            Ok(())
        })?;
        self.zone.recover("the damaged file is deleted", |zone| zone.apply(writer, &Work::Delete(file.path.clone())))
    }
}

/// Fails unless another member's `status` says that this one is missing (I23).
fn is_missed(zone: &Zone, member: usize) -> Check {
    Fault::Absent(member).is_reported_by(zone.members.at(zone.members.other_than(member)?)?)
}

/// Runs a command on the zone's directory of each member.
fn on_all_files(zone: &Zone, command: &str) -> Check {
    for number in 0..COUNT {
        zone.members.at(number)?.program().arg(command).arg(&zone.members.at(number)?.zone).ok()?;
    }
    Ok(())
}

fn pad(path: &Path, seed: u64) -> Check {
    Ok(setxattr(path, PADDING, &Random::new(seed).bytes(PADDING_BYTES), XattrFlags::empty())?)
}

/// A new file in which a byte flips before any member has read it into a cache.
struct Flipped {
    writer: usize,
    path: PathBuf,
    data: Data,
    /// The offset of the byte in the file.
    offset: usize,
    /// The number of attempts depends on timing, so they do not draw from the run's generator.
    random: Random,
}

impl Flipped {
    fn new(random: &mut Random, writer: usize) -> Flipped {
        let mut random = Random::new(random.next_u64());
        let path = PathBuf::from(format!("flipped-{:08x}", random.next_u64() as u32));
        let data = Data::new(&mut random, FLIPPED_BYTES);
        Flipped { writer, path, data, offset: random.below(FLIPPED_BYTES - 32) as usize, random }
    }

    /// Bytes by which a copy is recognised. The first is the one that flips.
    fn sample(&self) -> Vec<u8> {
        let mut start = self.data;
        start.len = self.offset as u64 + 16;
        start.bytes().split_off(self.offset)
    }

    fn write(&self, zone: &mut Zone) -> Check {
        zone.apply(self.writer, &Work::Save(self.path.clone(), self.data))?;
        // Content that travels in the log becomes a replica when its holder applies the entry.
        for number in 0..COUNT {
            let path = zone.members.at(number)?.zone.join(&self.path);
            wait_until("all members have the file", zone.members.setup.timeout(), || Ok(path.exists()))?;
        }
        Ok(())
    }

    fn write_and_flip(&mut self, zone: &mut Zone, place: Place) -> Check {
        self.write(zone)?;
        for _ in 0..FLIP_ATTEMPTS {
            if place == Place::Blob {
                zone.members.run(self.writer, &["gc"])?;
                if zone.members.store_of(self.writer).is_some() {
                    // Reads would not get past the disk cache.
                    let path = zone.members.at(self.writer)?.zone.join(&self.path);
                    zone.members.at(self.writer)?.program().arg("evict").arg(path).ok()?;
                }
            }
            for number in (0..COUNT).filter(|number| (*number == self.writer) != (place == Place::Replica)) {
                if self.flip_in(zone, number, place)? > 0 {
                    return Ok(());
                }
            }
            // Without tiny sizes, only a large segment is sealed. With them, a full one is sealed too early.
            let len = if place == Place::Blob { SEALED_BYTES } else { FLIPPED_BYTES };
            self.data = Data::new(&mut self.random, len);
            self.offset = (len / 4) as usize;
            self.write(zone)?;
        }
        fail!("no {place:?} has the bytes of the file")
    }

    /// Flips the byte in all of a member's copies in one place, and returns their number.
    fn flip_in(&self, zone: &mut Zone, member: usize, place: Place) -> Check<usize> {
        let mut flipped = 0;
        for spot in damage::find(&zone.members, member, place, &self.sample())? {
            flipped += usize::from(spot.flip()?);
            if place == Place::Blob {
                zone.members.flipped_blobs.push(spot.file_name());
            }
        }
        Ok(flipped)
    }

    /// The number of members whose disk has the right bytes.
    fn good_copies(&self, zone: &Zone) -> Check<usize> {
        let mut count = 0;
        for number in 0..COUNT {
            // The keeper's store has the backup too, which is not one of the zone's copies.
            let places: &[Place] = if number == self.writer { &Place::ALL } else { &[Place::Replica] };
            for place in places {
                if !damage::find(&zone.members, number, *place, &self.sample())?.is_empty() {
                    count += 1;
                    break;
                }
            }
        }
        Ok(count)
    }
}
