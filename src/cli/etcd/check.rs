//! `quicraft migrate check`: performs the checks of a takeover, while etcd may keep running.

use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;

use super::options::Options;
use super::sources::{self, CommandLine};
use super::{cluster, settings};
use crate::cli::console::environment::check_files;
use crate::cli::console::{Failure, Output, Result, counted, eprint_line, runtime};
use crate::config::Config;
use crate::datadir::EtcdDir;
use crate::migration::{Imported, MemberState};
use crate::server::Settings;
use crate::startup::takeover::etcd_check;
use crate::startup::takeover::etcd_check::copy::CopyState;
use crate::text::human_bytes;

/// Why a member is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// `migrate check`, which also makes the members compute their hashes.
    Report,
    /// A supervisor repeats its check, which therefore must not block etcd.
    Wait,
    /// Like `Wait`, and keeps the loaded data for a takeover that is near.
    Copy,
}

/// A member that can be taken over.
pub(super) struct Checked {
    pub(super) state: MemberState,
    pub(super) warnings: Vec<String>,
    pub(super) copy: CopyState,
    summary: String,
    keys: u64,
    bytes: u64,
    estimate: Estimate,
}

/// What a takeover will cost.
struct Estimate {
    disk_bytes: u64,
    pause_s: u64,
    /// The pause if the data is loaded after etcd has stopped.
    standby_pause_s: u64,
}

impl Estimate {
    /// Extrapolates from the times that the check took to open the files and to load the data.
    fn new(imported: &Imported, settings: &Settings, open: Duration, load: Duration) -> Estimate {
        let keys_s = imported.store.mutable_bytes() as f64 / KEY_BYTES_PER_SECOND;
        let pause_s = PAUSE_S_MIN + open.as_secs_f64() + keys_s;
        Estimate {
            disk_bytes: etcd_check::disk_bytes(imported.bytes, settings),
            pause_s: pause_s.ceil() as u64,
            standby_pause_s: (pause_s + STANDBY_PASSES * load.as_secs_f64()).ceil() as u64,
        }
    }
}

pub(in crate::cli) fn run(arguments: &[OsString], output: &Output) -> Result {
    let Checked { state, warnings, summary, keys, bytes, estimate, .. } =
        validate(arguments, Purpose::Report)?;
    for warning in warnings.into_iter().chain(etcd_check::rollout_warning(&state)) {
        eprint_line(format_args!("warning: {warning}"));
    }
    let Estimate { disk_bytes, pause_s, standby_pause_s } = estimate;
    let json = json!({
        "phase": "checked", "keys": keys, "bytes": bytes, "disk_bytes": disk_bytes,
        "pause_seconds": pause_s, "standby_pause_seconds": standby_pause_s,
    });
    output.line(|| summary, || json)?;
    eprint_line(format_args!(
        "The takeover needs {} of disk space in addition to etcd's files. Writes will pause for \
         about {pause_s} s in a supervised rollout, and otherwise for about {standby_pause_s} s \
         plus one restart",
        human_bytes(disk_bytes)
    ));
    Ok(())
}

/// Checks the member that etcd runs with these arguments and this process's environment. The call
/// blocks, so it must not be made from an asynchronous task.
pub(super) fn validate(arguments: &[OsString], purpose: Purpose) -> Result<Checked> {
    let CommandLine::Start(flags) = sources::parse(arguments)? else {
        return Err(Failure::usage("specify the flags with which etcd runs"));
    };
    let environment: Vec<_> = std::env::vars_os().collect();
    let values = sources::resolve(flags, &environment)?;
    values.check_treatments()?;
    let mut options = Options::new(&values)?;
    let translation = settings::translate(&values, &options, &environment)?;
    let mut config = Config::for_etcd_flags(&translation.keys)?;
    translation.extras.apply(&mut config);

    let dir = EtcdDir::new(&options.data_dir);
    let root = dir.root().display();
    let refused = |why| Failure::refused(format!("cannot take over etcd's data in {root}: {why}"));
    if dir.node_dir().exists() {
        let advice = "To check it before an upgrade, run `quicraft etcd --check` with its flags";
        return Err(refused(format!("it already belongs to Quicraft. {advice}")));
    }
    let started = Instant::now();
    let files = etcd_check::inspect(&dir, options.wal_dir.as_deref(), purpose == Purpose::Copy);
    let (files, open_time) = (Arc::new(files.map_err(refused)?), started.elapsed());
    cluster::adopt_members(&mut options, &files.state).map_err(refused)?;
    let mut config = cluster::preview(&options, config)?;
    config.warnings.extend(config.settings.unusable_issuers());
    // Clients verify the server as they did with etcd, and `check_cluster` verifies the peers.
    config.warnings.extend(config.settings.rejected_chains().iter().map(ToString::to_string));
    let runtime = runtime()?;
    config.warnings.extend(runtime.block_on(etcd_check::query_version(&files, &config.settings)));
    let started = Instant::now();
    let (imported, copy) = if purpose == Purpose::Copy {
        etcd_check::copy::update(&files, &dir, &config.settings).map_err(refused)?
    } else {
        (etcd_check::check(&files, &config.settings).map_err(refused)?, CopyState::Missing)
    };
    let estimate = Estimate::new(&imported, &config.settings, open_time, started.elapsed());
    // A node raises its limit on open files in the same way.
    check_files(0).map_err(Failure::usage)?;
    let checked = runtime.block_on(async {
        let mut warnings = etcd_check::check_cluster(&files, &config.settings, &imported).await?;
        if purpose == Purpose::Report {
            warnings
                .extend(etcd_check::compare_members(&files, &config.settings, &imported).await?);
        }
        Ok(warnings)
    });
    runtime.shutdown_background();
    config.warnings.extend(checked.map_err(refused)?);
    let Imported { store, bytes, warnings, .. } = imported;

    let warnings = [values.warnings, translation.warnings, config.warnings, warnings].concat();
    let keys = store.keys();
    let in_files = match store.uncached_bytes() {
        0 => String::new(),
        bytes => format!(" in memory, and {} in files", human_bytes(bytes)),
    };
    let summary = format!(
        "{root} can be taken over: about {}, using {} of the store's {}{in_files}",
        counted(keys, "key"),
        human_bytes(store.counted_bytes()),
        human_bytes(config.settings.store_bytes_max)
    );
    Ok(Checked { state: files.state.clone(), warnings, copy, summary, keys, bytes, estimate })
}

/// The time to stop etcd, to agree, and to elect a leader.
const PAUSE_S_MIN: f64 = 1.5;
/// The rate at which a pause processes the keys and short values, which it loads twice.
const KEY_BYTES_PER_SECOND: f64 = 100e6;
/// Without a copy, the data is loaded, compared, written, sent and received during the pause.
const STANDBY_PASSES: f64 = 5.0;
