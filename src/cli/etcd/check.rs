//! `quicraft migrate check`: performs the checks of a takeover, while etcd may keep running.

use std::ffi::OsString;

use serde_json::json;

use super::options::Options;
use super::sources::{self, CommandLine};
use super::{cluster, settings};
use crate::cli::console::{Failure, Output, Result, counted, eprint_line};
use crate::config::Config;
use crate::datadir::EtcdDir;
use crate::migration::Imported;
use crate::startup::etcd_check;
use crate::store::Scratch;
use crate::text::human_bytes;
use crate::tls::ExternalKeyring;

/// Checks the member that etcd runs with these arguments and this process's environment.
pub(in crate::cli) fn run(arguments: &[OsString], output: &Output) -> Result {
    let CommandLine::Start(flags) = sources::parse(arguments)? else {
        return Err(Failure::usage("specify the flags with which etcd runs"));
    };
    let environment: Vec<_> = std::env::vars_os().collect();
    let values = sources::resolve(flags, &environment)?;
    values.check_treatments()?;
    let mut options = Options::new(&values)?;
    let translation = settings::translate(&values, &options, &environment)?;
    let mut config = Config::load(None, |_| None, &translation.keys, None)?;
    translation.extras.apply(&mut config);

    let dir = EtcdDir::new(&options.data_dir);
    let root = dir.root().display();
    let refused = |why| Failure::refused(format!("cannot take over etcd's data in {root}: {why}"));
    let files = etcd_check::inspect(&dir, options.wal_dir.as_deref()).map_err(refused)?;
    cluster::adopt_members(&mut options, &files.state).map_err(refused)?;
    let peer_files = cluster::check(&options, &mut config.warnings)?;
    let peer_files = peer_files.into_iter().flat_map(|it| it.client.into_iter().chain([it.server]));
    for certificates in peer_files.chain([config.settings.etcd.external.clone()]) {
        ExternalKeyring::load(certificates).map_err(|error| refused(error.to_string()))?;
    }
    let Imported { store, bytes, warnings, .. } =
        etcd_check::check(&files, &config.settings, &Scratch::Discard).map_err(refused)?;
    config.warnings.extend(etcd_check::rollout_warning(&files.state));

    for warning in [values.warnings, translation.warnings, config.warnings, warnings].concat() {
        eprint_line(format_args!("warning: {warning}"));
    }
    let keys = store.keys();
    let in_files = match store.uncached_bytes() {
        0 => String::new(),
        bytes => format!(" in memory, and {} in files", human_bytes(bytes)),
    };
    let text = || {
        format!(
            "{root} can be taken over: about {}, using {} of the store's {}{in_files}",
            counted(keys, "key"),
            human_bytes(store.counted_bytes()),
            human_bytes(config.settings.store_bytes_max)
        )
    };
    output.line(text, || json!({ "phase": "checked", "keys": keys, "bytes": bytes }))
}
