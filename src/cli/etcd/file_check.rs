//! `quicraft etcd --check`: checks a member's flags and certificate files. It locks no file and
//! opens no port, so a new binary can run it next to the member that it will replace.

use std::ffi::OsString;

use super::options::Options;
use super::sources::{self, CommandLine};
use super::{cluster, settings};
use crate::cli::console::{Failure, Result, eprint_line, print_line};
use crate::{api, startup};

pub(super) fn run(arguments: &[OsString]) -> Result {
    let CommandLine::Start(flags) = sources::parse(arguments)? else {
        return Err(Failure::usage("--check needs the flags with which the member runs"));
    };
    let environment: Vec<_> = std::env::vars_os().collect();
    let values = sources::resolve(flags, &environment)?;
    values.check_treatments()?;
    let options = Options::new(&values)?;
    let translation = settings::translate(&values, &options, &environment)?;
    let mut config = cluster::supervisor_config(&options, &translation.keys)?;
    translation.extras.apply(&mut config);

    let settings = &config.settings;
    let issuers = settings.unusable_issuers();
    let clients = startup::upgrade_warnings(settings);
    let warnings = [values.warnings, translation.warnings, config.warnings, issuers, clients];
    for warning in warnings.concat() {
        eprint_line(format_args!("warning: {warning}"));
    }
    api::etcd::check_files(settings).map_err(Failure::failed)?;
    if let Some(files) = settings.etcd_member.as_ref().and_then(|it| it.peer_files.as_ref()) {
        files.check().map_err(Failure::failed)?;
    }
    let rejected: Vec<_> = settings.rejected_chains().iter().map(ToString::to_string).collect();
    if !rejected.is_empty() {
        return Err(Failure::failed(rejected.join("; ")));
    }
    print_line("ok: flags and certificate files")
}
