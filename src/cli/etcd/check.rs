//! `quicraft migrate check`: performs the checks of a takeover, while etcd may keep running.

use std::ffi::OsString;
use std::sync::Arc;

use serde_json::json;

use super::options::Options;
use super::sources::{self, CommandLine};
use super::{cluster, settings};
use crate::cli::console::environment::check_files;
use crate::cli::console::{Failure, Output, Result, counted, eprint_line, runtime};
use crate::config::Config;
use crate::datadir::EtcdDir;
use crate::migration::{Imported, MemberState};
use crate::startup::etcd_check;
use crate::store::Scratch;
use crate::text::human_bytes;

/// Why a member is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// `migrate check`, which also makes the members compute their hashes.
    Report,
    /// A supervisor repeats its check, which therefore must not block etcd.
    Wait,
}

/// A member that can be taken over.
pub(super) struct Checked {
    pub(super) state: MemberState,
    pub(super) warnings: Vec<String>,
    summary: String,
    keys: u64,
    bytes: u64,
}

pub(in crate::cli) fn run(arguments: &[OsString], output: &Output) -> Result {
    let Checked { state, warnings, summary, keys, bytes } = validate(arguments, Purpose::Report)?;
    for warning in warnings.into_iter().chain(etcd_check::rollout_warning(&state)) {
        eprint_line(format_args!("warning: {warning}"));
    }
    output.line(|| summary.clone(), || json!({ "phase": "checked", "keys": keys, "bytes": bytes }))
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
    let files = etcd_check::inspect(&dir, options.wal_dir.as_deref()).map_err(refused)?;
    let files = Arc::new(files);
    cluster::adopt_members(&mut options, &files.state).map_err(refused)?;
    let mut config = cluster::preview(&options, config)?;
    let runtime = runtime()?;
    config.warnings.extend(runtime.block_on(etcd_check::query_version(&files, &config.settings)));
    let imported =
        etcd_check::check(&files, &config.settings, &Scratch::Discard).map_err(refused)?;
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
    Ok(Checked { state: files.state.clone(), warnings, summary, keys, bytes })
}
