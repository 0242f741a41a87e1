//! Long listings, merging, pruning, outages and point-in-time restores.
//!
//! A node uploads one segment every 2 seconds, so these tests create long and old archives by
//! splitting its segments and backdating its snapshots.

use std::fs::{self, File};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use harness::files::files;
use quicraft::backup::{Location, Options, Segment, Target, Timeline};
use quicraft::raft::Index;

use crate::deployment::{Deployment, SPARE};
use crate::server::{Endpoint, Product};
use crate::wait::until;

test_each_server!(
    a_long_archive_is_restored_completely_before_and_after_merging,
    pruning_deletes_only_expired_backups_and_their_segments,
    writes_during_an_outage_are_archived_afterwards,
);

fn a_long_archive_is_restored_completely_before_and_after_merging(product: Product) {
    let mut it = Deployment::start(product, Endpoint::Http);
    it.enable("");
    let revision = it.put("first", PAGE_KEYS + 10);
    let mut points = vec![(format!("--revision {revision}"), it.contents(1))];
    it.put("second", 10);
    it.run("quicraft backup now");
    it.put("third", PAGE_KEYS + 10);
    let contents = it.contents(1);
    points
        .push((format!("--at {}", humantime::format_rfc3339_millis(SystemTime::now())), contents));
    it.put("fourth", 50);
    points.push((String::new(), it.contents(1)));
    it.until_archived();
    it.stop();
    let archived = it.list()["archived"].take();
    let check = |it: &Deployment| {
        it.run(&format!("quicraft backup verify {}", it.target));
        for (flags, contents) in points.iter().rev() {
            assert_eq!(it.restored(flags), *contents, "restored with {flags:?}");
        }
    };

    it.server.edit(split_segments);
    it.server.until_count(".seg", |count| count > 2 * PAGE_KEYS);
    assert_eq!(it.list()["archived"], archived);
    check(&it);

    it.restart("");
    it.server.until_count(".pack", |count| count == 2);
    it.server.until_count(".seg", |count| count < PAGE_KEYS);
    check(&it);
}

fn pruning_deletes_only_expired_backups_and_their_segments(product: Product) {
    let it = Deployment::start(product, Endpoint::Http);
    it.enable("");
    let days = ["2020-01-15", "2020-02-01", "2020-02-10", "2020-02-20"];
    let mut points = Vec::new();
    for (day, keys) in days.iter().zip([1, PAGE_KEYS + 10, 1, 1]) {
        points.push((it.put(day, keys), it.contents(1)));
        it.run(&format!("quicraft snapshot save {day}.snap"));
    }
    let today = it.put("today", 1);
    it.run("quicraft backup now");
    it.run("quicraft backup disable");
    it.server.edit(|copy| {
        backdate(copy, &it.machines.machine(1), &days);
        split_segments(copy);
    });
    it.server.until_count(".seg", |count| count > PAGE_KEYS);

    it.enable("--keep-hourly 0 --keep-daily 2 --keep-monthly 2");
    it.server.until_count(".snap", |count| count == 3);
    let listed = it.list();
    let backups = listed["backups"].as_array().unwrap();
    let revisions: Vec<_> = backups.iter().map(|it| it["revision"].as_u64().unwrap()).collect();
    assert_eq!(revisions, [points[1].0, points[3].0, today]);
    until("the archive to start at the oldest backup", || {
        it.list()["archived"][0]["first"] == backups[0]["index"]
    });
    it.run("quicraft backup verify");
    let expired = it.restore_line(&format!("--revision {}", points[0].0));
    it.assert_refused(SPARE, &expired, "before the oldest backup");
    assert_eq!(it.restored(&format!("--revision {}", points[2].0)), points[2].1);
    assert_eq!(it.restored(""), it.contents(1));
}

fn writes_during_an_outage_are_archived_afterwards(product: Product) {
    let mut it = Deployment::start(product, Endpoint::Http);
    it.add_node();
    it.add_node();
    it.until_voters(3);
    it.put_large_values();
    it.enable("");
    it.server.kill();
    let revision = it.put("during", 20);
    let during = it.contents(1);
    it.until_status(|status| status["errors"][0].is_string());
    it.assert_refused(SPARE, &it.restore_line(""), "cannot list");

    it.server.restart();
    it.put("after", 20);
    it.until_archived();
    it.run("quicraft backup verify");
    assert_eq!(it.restored(&format!("--revision {revision}")), during);
    assert_eq!(it.restored(""), it.contents(1));
}

fn open(copy: &Path) -> (Target, Timeline) {
    let target = Target::open(&Location::Directory(copy.to_owned()), Options::default()).unwrap();
    let timeline = target.timelines().unwrap().remove(0);
    (target, timeline)
}

/// Replaces each segment with one segment per log entry.
fn split_segments(copy: &Path) {
    let (target, timeline) = open(copy);
    for path in files(copy, "seg") {
        let whole = Segment::decode(fs::read(&path).unwrap().into(), timeline.id, "").unwrap();
        fs::remove_file(path).unwrap();
        for index in (whole.first_index().0..=whole.last_index().0).map(Index) {
            let batches = vec![whole.batches[0].slice(index, index)];
            let state_hash = if index == whole.last_index() { whole.state_hash } else { None };
            let single = Segment { batches, state_hash, ..whole.clone() };
            target.upload_segment(&timeline, &single).unwrap();
        }
    }
}

/// Replaces the first backup with the files `DAY.snap` in `dir`, as if taken on these days.
fn backdate(copy: &Path, dir: &Path, days: &[&str]) {
    let (target, timeline) = open(copy);
    let first = target.backups(&timeline).unwrap().backups.remove(0);
    for suffix in ["json", "snap"] {
        fs::remove_file(copy.join(format!("{timeline}/backups/{}.{suffix}", first.name))).unwrap();
    }
    for day in days {
        let time = humantime::parse_rfc3339(&format!("{day}T12:00:00Z")).unwrap();
        let time_ms = time.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        let mut snapshot = File::open(dir.join(format!("{day}.snap"))).unwrap();
        target.upload_backup(&timeline, time_ms, first.parent, &mut snapshot).unwrap();
    }
}

/// The most keys in one response of S3.
const PAGE_KEYS: usize = 1000;
