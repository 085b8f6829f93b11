//! Trims and kept files: what survives, and that no failure of the disk loses it.

mod member;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use mq_protocol::cluster::{
    CommitOffsetCommand, RetentionCommand, SendBackCommand, ThinCommand, TrimAllCommand,
};
use mq_protocol::feature_level;
use mq_protocol::message::Relocation;
use mq_store::fs::{CrashingFs, Failure, Interceptor};
use mq_store::kept::KeptFile;
use mq_store::{Backend, FileSystem, StateStore};

use self::member::{DIR, Member, Result, SEGMENT};
use super::pointers::{delayed, pointer, time};
use super::*;
use crate::group::consume::read::{read_at, read_one};
use crate::state::keys::FAMILIES;
use crate::state::pointers::PointerTarget;

/// The queues of topic 1: one is consumed, and the consumer of the other has stopped.
const BULK: u32 = 0;
const STOPPED: u32 = 1;
const NEVER: u64 = u64::MAX / 2;
const SEGMENTS: u64 = 3;
/// The entries of the stopped consumer in the first segment.
const FIRST_RUN: u64 = 3;

fn commit(queue: u32, offset: u64) -> EncodedItem {
    let command = CommitOffsetCommand {
        group_id: 1,
        group_incarnation: 1,
        queue: queue_ref(queue),
        offset,
        ..Default::default()
    };
    item(command::COMMIT_OFFSET, &command)
}

fn trim_settled(segments: u64) -> EncodedItem {
    item(command::TRIM_ALL, &TrimAllCommand { settled_below: segments * SEGMENT, ..Default::default() })
}

impl Member {
    /// Makes the delayed messages that are due visible.
    fn release(&mut self, due_time: u64) {
        let due = self.view.shared().timers.due(due_time, 100).expect("readable").entries;
        let pointers = due
            .iter()
            .map(|entry| pointer(PointerTarget::decode(&entry.value).expect("valid"), entry.time, entry.id));
        let results = self
            .frame(&Vec::from_iter([time(due_time)].into_iter().chain(pointers)), false)
            .expect("applied");
        assert!(results.iter().all(|result| result.code() == Code::Ok), "{results:?}");
    }

    /// Fills the segments with consumed messages. Each also has a pending message, and for the stopped consumer a message, a
    /// rejected one, and the pointers to a record in it and to one in the segment before.
    fn filled(feature_level: u32) -> Self {
        let mut member = Self::open(CrashingFs::new()).expect("opens");
        member.feature_level = feature_level;
        member.frame(&[put_topic("t", Some(2)), put_group("g")], false).expect("applied");
        for number in 1..=SEGMENTS {
            let send = |queue| message(1, 1, queue, "", Origin::Anonymous);
            let [once, again] =
                [(); 2].map(|()| message(1, 1, STOPPED, "", Origin::SendKey([number as u8; 16])));
            let delays =
                [number, number + 1, NEVER].map(|due| delayed((1, 1, STOPPED), due, Origin::Anonymous));
            member
                .frame(&[&vec![send(BULK); 20][..], &[once, again, send(STOPPED)], &delays].concat(), false)
                .expect("applied");
            member.release(number);
            member.frame(&[commit(BULK, 20 * number), commit(STOPPED, 0)], true).expect("applied");
        }
        member.settle().expect("checkpoints");
        member.feature_level = feature_level::LATEST;
        member
    }

    /// Returns the command that thins all sealed segments and kept files.
    fn thin_all(&self) -> EncodedItem {
        let floor = self
            .view
            .sealed_segments()
            .pop()
            .map(|last| RetentionCommand { offset: last.end.0, index: last.last.0 });
        let rewrite =
            self.view.shared().retained.read().kept_segments().iter().map(|kept| kept.base.0).collect();
        item(command::THIN, &ThinCommand { floor, rewrite, ..Default::default() })
    }

    /// Returns the records of the stopped consumer from an offset on, and then those of the pending messages.
    fn needed(&self, from: u64) -> Vec<(LogOffset, u64, Bytes)> {
        let (shared, queue) = (self.view.shared(), queue_id(STOPPED));
        let queued = (from..self.view.queue_range(queue).1)
            .map(|at| read_at(&self.view, queue, at).map(|found| Some(found?.1)));
        let timers = shared.timers.due(u64::MAX, 100).expect("readable").entries;
        let targets =
            timers.iter().map(|entry| PointerTarget::decode(&entry.value).expect("valid").unit.offset);
        let all = queued.chain(targets.map(|offset| read_one(&shared.records, offset)));
        let describe = |stored: crate::group::consume::read::StoredMessage| {
            (stored.target, stored.store_time, stored.record)
        };
        all.map(|found| describe(found.expect("readable").expect("a needed record"))).collect()
    }

    fn files(&self) -> Vec<KeptFile> {
        (0..SEGMENTS).filter_map(|number| self.kept().file(LogOffset(number * SEGMENT))).collect()
    }

    /// Continues, from wherever the log ends: thins the log, and rewrites the files after the first run is consumed.
    fn thin_and_rewrite(&mut self, start: u64) -> Result {
        loop {
            let items = match self.next_index() - start {
                0 => vec![trim_settled(SEGMENTS), self.thin_all()],
                2 => vec![commit(STOPPED, FIRST_RUN), trim_settled(SEGMENTS), self.thin_all()],
                1 | 3 => vec![time(0)],
                _ => return self.await_files(),
            };
            self.frame(&items, false)?;
            self.purge()?;
            self.await_files()?;
            self.checkpoint()?;
        }
    }
}

/// A filled member's disk, and what every continuation must end with.
struct Reference {
    disk: CrashingFs,
    start: u64,
    needed: Vec<(LogOffset, u64, Bytes)>,
    files: Vec<KeptFile>,
}

impl Reference {
    fn new() -> (Self, Member) {
        let mut member = Member::filled(feature_level::LATEST);
        let (disk, start, needed) = (member.fs.fork(), member.next_index(), member.needed(FIRST_RUN));
        member.thin_and_rewrite(start).expect("no failure");
        (Self { disk, start, needed, files: member.files() }, member)
    }

    fn member_before_rewrite(&self) -> Member {
        let mut member = Member::open(self.disk.fork()).expect("opens");
        member.frame(&[trim_settled(SEGMENTS), member.thin_all()], false).expect("applied");
        member.settle().expect("checkpoints");
        member
    }

    fn assert_completes(&self, disk: CrashingFs, context: &str) {
        let mut member = Member::open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(member.needed(FIRST_RUN), self.needed, "{context}");
        member.thin_and_rewrite(self.start).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(member.files(), self.files, "{context}: the files are the same on every member");
        member.settle().expect("checkpoints");
        assert_eq!(member.log.physical_start().0, SEGMENTS * SEGMENT, "{context}");
        assert_eq!(member.needed(FIRST_RUN), self.needed, "{context}");
        let names = Vec::from_iter(self.files.iter().map(|file| file.name.to_string()));
        assert_eq!(member.fs.read_dir(&Path::new(DIR).join("kept")).expect("listed"), names, "{context}");
    }
}

fn corrupt_newest_checkpoint(disk: &CrashingFs) {
    let state = Path::new(DIR).join("state");
    let mut names = disk.read_dir(&state).expect("listed");
    names.retain(|name| name.starts_with("cp-") && !name.ends_with("tmp"));
    disk.flip_bit(&state.join(&names[names.len() - 1]).join("files"), 9, 0);
}

#[test]
fn a_power_cut_at_any_file_operation_of_a_thinning_or_rewrite_loses_nothing() {
    let (reference, _) = Reference::new();
    for step in 0.. {
        let mut member = Member::open(reference.disk.fork()).expect("opens");
        let fs = member.fs.clone();
        fs.fail(Failure::ForEver(step));
        let is_complete = member.thin_and_rewrite(reference.start).is_ok() && fs.calls() <= step;
        let disk = fs.power_cut(step);
        drop(member);
        reference.assert_completes(disk.fork(), &format!("operation {step}"));
        corrupt_newest_checkpoint(&disk);
        reference.assert_completes(disk, &format!("operation {step}, from the older checkpoint"));
        if is_complete {
            return assert!(step > 100, "{step}");
        }
    }
}

/// Fills the disk just before the nth write of a kept file or its index, and frees it at the next operation there.
#[derive(Debug)]
struct Fill {
    fs: CrashingFs,
    remaining: AtomicU64,
}

impl Interceptor for Fill {
    fn before(&self, op: &'static str, path: &Path) {
        if path.to_string_lossy().starts_with("/group/kept") {
            let is_full = op.contains("write") && self.remaining.fetch_sub(1, Ordering::Relaxed) == 0;
            self.fs.set_capacity(if is_full { 1 } else { 1 << 30 }, 0);
        }
    }

    fn failed(&self, _: &'static str, _: &Path) {}
}

#[test]
fn a_full_disk_at_any_write_of_a_kept_file_only_delays_it() {
    let (reference, _) = Reference::new();
    for step in 0.. {
        let mut member = Member::open(reference.disk.fork()).expect("opens");
        let fill = Arc::new(Fill { fs: member.fs.clone(), remaining: step.into() });
        member.fs.intercept(fill.clone());
        let kept = member.kept();
        // Every change ends the writer's pause after a failure.
        let waker = std::thread::spawn(move || {
            while kept.version().is_some() {
                kept.purge(LogOffset(0));
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        member.thin_and_rewrite(reference.start).unwrap_or_else(|error| panic!("write {step}: {error}"));
        let disk = member.fs.kill();
        drop(member);
        waker.join().expect("no panic");
        disk.set_capacity(1 << 30, 0);
        reference.assert_completes(disk, &format!("write {step}"));
        if fill.remaining.load(Ordering::Relaxed) <= step {
            return assert!(step >= 4 * SEGMENTS, "{step}");
        }
    }
}

#[test]
fn a_power_cut_at_any_file_operation_of_an_install_loses_nothing() {
    let (reference, source) = Reference::new();
    let behind = reference.member_before_rewrite();
    let fetched = source.send_snapshot(&behind.fs.fork()).expect("installed");
    assert_eq!(fetched.iter().filter(|path| path.starts_with("kept/")).count(), SEGMENTS as usize);
    let again = source.send_snapshot(&source.fs.fork()).expect("installed");
    assert!(!again.concat().contains("kept/"), "equal files are reused: {again:?}");
    for step in 0.. {
        let fs = behind.fs.fork();
        fs.fail(Failure::ForEver(step));
        let is_complete = source.send_snapshot(&fs).is_ok();
        reference.assert_completes(fs.power_cut(step), &format!("operation {step}"));
        if is_complete {
            return;
        }
    }
}

#[test]
fn a_kept_file_leaves_the_last_free_space_to_the_log() {
    let (reference, _) = Reference::new();
    let mut member = Member::open(reference.disk.fork()).expect("opens");
    member.fs.set_capacity(1 << 30, 0);
    let used = member.fs.space(DIR.as_ref()).expect("measured").used;
    // All three files would fit.
    member.fs.set_capacity(used + 8 * SEGMENT, 0);
    member.frame(&[trim_settled(SEGMENTS), member.thin_all()], false).expect("applied");
    let (kept, started) = (member.kept(), std::time::Instant::now());
    while !kept.lacks_space() {
        assert!(!kept.is_complete() && started.elapsed() < mq_timing::DEADLINE);
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    member.frame(&[time(0)], false).expect("the log has space");
    assert_eq!((member.files(), member.needed(FIRST_RUN)), (Vec::new(), reference.needed));
}

#[test]
fn a_fetch_and_a_key_index_leave_the_last_free_space_to_the_log() {
    let (_, member) = Reference::new();
    let (kept, name) = (member.kept(), member.files()[0].name);
    let chunk = kept.chunk(name, 0).expect("read");
    let fetch = || kept.receive(name).and_then(|mut copy| copy.write(&chunk));
    member.fs.set_capacity(1 << 30, 0);
    fetch().expect("enough space");
    let used = member.fs.space(DIR.as_ref()).expect("measured").used;
    member.fs.set_capacity(used + 8 * SEGMENT, 0);
    assert!(fetch().is_err_and(|error| error.is_no_space()));
    assert!(kept.index(name.segment, &|_, _, _| Ok(())).is_err_and(|error| error.is_no_space()));
}

#[test]
fn a_written_file_replaces_its_segment_even_before_a_checkpoint_lists_it() {
    let (reference, _) = Reference::new();
    let mut member = Member::open(reference.disk.fork()).expect("opens");
    assert_eq!(member.kept().written_below(), LogOffset(0));
    member.frame(&[trim_settled(SEGMENTS), member.thin_all()], false).expect("applied");
    member.await_files().expect("written");
    member.purge_early(member.kept().written_below()).expect("deleted");
    let log_start = member.log.physical_start();
    assert!(log_start.0 >= (SEGMENTS - 1) * SEGMENT, "{log_start}");
    let error = member.manifest().expect_err("a backup would have neither the segments nor the files");
    assert!(error.to_string().contains("next checkpoint"), "{error}");
    for seed in 0..8 {
        reference.assert_completes(member.fs.fork().power_cut(seed), &format!("power cut {seed}"));
    }
    let missing = |disk: CrashingFs| {
        let store =
            StateStore::open(Arc::new(disk), &Path::new(DIR).join("state"), FAMILIES, Backend::Memory);
        store
            .and_then(|store| store.open_kept_files(DIR.as_ref(), SEGMENT))
            .expect("opens")
            .missing_below(log_start)
    };
    assert_eq!(missing(member.fs.fork()), 0);
    member
        .fs
        .remove_file(&Path::new(DIR).join("kept").join(member.files()[0].name.to_string()))
        .expect("deleted");
    assert_eq!(missing(member.fs.fork()), 1, "a forced recovery reports it");
}

#[test]
fn replaced_generations_make_room_for_a_snapshot() {
    let (reference, source) = Reference::new();
    let behind = reference.member_before_rewrite();
    let files_after = |member: &Member, replaced| {
        member.kept().discard_for(&source.manifest().expect("a manifest"), replaced).expect("deleted");
        member.fs.read_dir(&Path::new(DIR).join("kept")).expect("listed").len() as u64
    };
    assert_eq!(files_after(&source, true), SEGMENTS, "the snapshot reuses them");
    assert_eq!(files_after(&behind, false), SEGMENTS, "in a pair, they may be the second copy");
    assert_eq!(files_after(&behind, true), 0);
    let disk = behind.fs.fork();
    source.send_snapshot(&disk).expect("installed");
    reference.assert_completes(disk, "after the install");
}

#[test]
fn only_what_is_needed_survives_and_the_queues_are_rebuilt_from_it() {
    let (reference, member) = Reference::new();
    let ranges = [BULK, STOPPED].map(|queue| member.view.queue_range(queue_id(queue)));
    assert_eq!(ranges, [(60, 60), (3, 11)]);
    let items = |member: &Member, segment| {
        let (mut count, kept) = (0, member.kept());
        let visit = |file: &mq_store::kept::KeptReader| {
            file.visit(&mut |_, _| {
                count += 1;
                Ok(())
            })
        };
        kept.with_reader(LogOffset(segment * SEGMENT), visit).expect("intact");
        count
    };
    assert_eq!([0, 1, 2].map(|segment| items(&member, segment)), [2, 7, 7]);
    let disk = member.fs.kill();
    disk.remove_dir_all(&Path::new(DIR).join("consumequeue")).expect("removed");
    reference.assert_completes(disk, "without queue files");
}

#[test]
fn a_file_holds_what_was_captured_although_its_queue_is_deleted_before_it_is_written() {
    let mut prompt = Member::filled(feature_level::LATEST);
    let mut late = Member::open(prompt.fs.fork()).expect("opens");
    let thin = [trim_settled(SEGMENTS), prompt.thin_all()];
    prompt.frame(&thin, false).expect("applied");
    prompt.await_files().expect("written");
    let rewrite = prompt.thin_all();
    prompt.apply_one(rewrite.clone());
    prompt.await_files().expect("written");
    #[derive(Debug)]
    struct Gate(parking_lot::Mutex<()>);
    impl Interceptor for Gate {
        fn before(&self, _: &'static str, path: &Path) {
            drop(path.starts_with("/group/kept").then(|| self.0.lock()));
        }

        fn failed(&self, _: &'static str, _: &Path) {}
    }
    let gate = Arc::new(Gate(().into()));
    let closed = gate.0.lock();
    late.fs.intercept(gate.clone());
    late.frame(&thin, false).expect("applied");
    late.apply_one(rewrite);
    late.apply_one(delete_topic("t"));
    drop(closed);
    late.await_files().expect("written");
    assert_eq!(late.files(), prompt.files());
}

#[test]
fn any_corrupt_byte_of_a_kept_file_is_an_error_and_never_a_purge() {
    let (reference, member) = Reference::new();
    let (KeptFile { name, len, .. }, shared) = (reference.files[0], member.view.shared());
    let (path, kept) = (Path::new(DIR).join("kept").join(name.to_string()), member.kept());
    let intact = kept.chunk(name, 0).expect("readable");
    let offsets = Vec::from_iter(
        reference.needed.iter().map(|(offset, ..)| *offset).filter(|offset| offset.0 < SEGMENT),
    );
    for byte in 0..=len {
        match byte < len {
            true => member.fs.flip_bit(&path, byte, 3),
            false => member.fs.remove_file(&path).expect("removed"),
        }
        let results = Vec::from_iter(offsets.iter().map(|offset| shared.records.read(*offset)));
        assert!(results.iter().any(|result| result.is_err()), "byte {byte}");
        assert!(results.iter().flatten().all(Option::is_some), "byte {byte}");
        assert_eq!(kept.next_repair(LogOffset(0)).map(|(name, _)| name), Some(name));
        for (bytes, is_valid) in [(kept.chunk(name, 0).unwrap_or_default(), false), (intact.clone(), true)] {
            let mut copy = kept.receive(name).expect("created");
            copy.write(&bytes).expect("written");
            assert_eq!(
                (copy.finish().is_ok(), kept.needs_repair(name.segment)),
                (is_valid, !is_valid),
                "byte {byte}"
            );
        }
    }
    assert_eq!(member.needed(FIRST_RUN), reference.needed);
}

#[test]
fn a_kept_message_can_be_sent_back_only_while_its_queue_has_it() {
    let (reference, mut member) = Reference::new();
    let send_back = |member: &Member, source_position| {
        let (unit, stored) = read_at(&member.view, queue_id(STOPPED), 3).expect("readable").expect("kept");
        let command = SendBackCommand {
            source_offset: unit.offset.0 + 8 * source_position,
            queue: queue_ref(BULK),
            target_offset: stored.target.0,
            target_size: unit.size,
            due_time: NEVER,
            source_queue: queue_ref(STOPPED),
            source_position,
            ..Default::default()
        };
        item(command::SEND_BACK, &command)
    };
    assert_eq!(member.apply_one(send_back(&member, 2)).code(), Code::SourceGone);
    assert_eq!(member.apply_one(send_back(&member, 3)).code(), Code::Ok);
    member.frame(&[commit(STOPPED, 11), trim_settled(SEGMENTS), member.thin_all()], false).expect("applied");
    member.settle().expect("checkpoints");
    assert!(member.needed(11).contains(&reference.needed[0]), "its pin outlasts the queue entry");
}

#[test]
fn a_trim_drops_no_needed_entry_and_each_topic_expires_by_its_own_retention() {
    let mut member = Member::filled(feature_level::LATEST);
    let minimums = |member: &Member| [BULK, STOPPED].map(|queue| member.view.queue_range(queue_id(queue)).0);
    let (topic, all) = (member.view.topics(), SEGMENTS * SEGMENT);
    let bytes = |member: &Member| member.view.measure(&topic).expect("readable")[0].bytes;
    let before = bytes(&member);
    member.frame(&[trim_settled(1), commit(BULK, 19), commit(STOPPED, 4)], false).expect("applied");
    assert_eq!(minimums(&member), [0, 3], "the rewind in its frame counts, and only whole runs go");
    let retain = |seconds| {
        let command = topic_command("t", topic_command::Action::Upsert);
        item(command::TOPIC, &TopicCommand { retention_s: Some(seconds), ..command })
    };
    let expire = item(
        command::TRIM_ALL,
        &TrimAllCommand { expired_below: all, own_retention_below: all, ..Default::default() },
    );
    let second = member.view.sealed_segments()[1].store_time;
    for (due_time, expected) in [(second + 2_999, [20, 3]), (second + 3_000, [40, 7])] {
        member.frame(&[retain(3), time(due_time), expire.clone()], false).expect("applied");
        assert_eq!(minimums(&member), expected);
    }
    assert!((1..before / 2).contains(&bytes(&member)));
    member.frame(&[retain(0), expire], false).expect("applied");
    assert_eq!((minimums(&member), bytes(&member)), ([60, 11], 0));
    assert_eq!(member.view.skipped()[0].2, (60 - 19) + (11 - 4));
}

#[test]
fn pins_and_relocations_from_level_10_survive_as_long_as_their_holders() {
    let mut member = Member::filled(feature_level::EARLY_SEAL);
    let (needed, shared) = (member.needed(0), member.view.shared());
    member.feature_level = feature_level::EARLY_SEAL;
    let relocations = member
        .view
        .pins_between((LogOffset(0), LogOffset(SEGMENT)), 9)
        .expect("readable")
        .into_iter()
        .map(|pin| {
            let read = shared.log.read_item(pin.offset).expect("readable");
            let (name, from) = (pin.offset.0, pin.offset.0);
            let copy =
                Relocation { name, from, store_time: read.store_time, flags: read.flags, body: read.body };
            EncodedItem::new(command::RELOCATE, 0, command::VERSION, &[&copy.head(), &copy.body])
        });
    member.frame(&Vec::from_iter(relocations), false).expect("applied");
    let first = member.view.sealed_segments()[0];
    let purge = item(command::RETENTION, &RetentionCommand { offset: first.end.0, index: first.last.0 });
    assert_eq!(member.frame(std::slice::from_ref(&purge), true).expect("applied")[0].code(), Code::Ok);
    member.settle().expect("checkpoints");
    member.feature_level = feature_level::LATEST;
    let usage = member.view.measure(&member.view.topics()).expect("readable")[0];
    assert!(usage.bytes > 48 * 90, "uncounted entries are estimated: {usage:?}");

    member.frame(&[trim_settled(9), member.thin_all()], false).expect("applied");
    member.settle().expect("checkpoints");
    assert_eq!((member.log.physical_start().0, member.needed(3)), (4 * SEGMENT, needed[3..].to_vec()));
    assert_eq!(member.apply_one(purge).code(), Code::Rejected);
    member.frame(&[commit(STOPPED, 11), trim_settled(9), member.thin_all()], false).expect("applied");
    member.settle().expect("checkpoints");
    assert_eq!(member.needed(11), needed[11..]);
    let rows = |family| dump_of(&member).get(&family).copied();
    assert_eq!([crate::state::keys::PINS, crate::state::keys::RELOCATIONS].map(rows), [Some(4), Some(1)]);
}

/// Counts the rows of each family.
fn dump_of(member: &Member) -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    for (family, ..) in member.view.shared().with_state(|state| Ok(dump(state))).expect("readable") {
        *counts.entry(family).or_default() += 1;
    }
    counts
}
