//! The `--leased` flag of the commands that copy keys: `export` and `import`.
//!
//! A copy has no lease and never expires, so a copied lock key would hold its lock forever. Keys
//! with a lease are therefore skipped and counted, unless `--leased` is given.

use clap::Args;

use super::output::keys;
use super::stderr::eprint_line;

/// The `--leased` flag, and a count of the keys skipped without it.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct Leased {
    /// Include keys that have a lease, such as lock keys. The copies have no lease and never expire
    #[arg(long = "leased")]
    include: bool,
    /// Number of keys skipped because they have a lease.
    #[arg(skip)]
    pub(crate) skipped: u64,
}

impl Leased {
    /// Returns whether to skip a key, and counts it if so.
    pub(crate) fn skips(&mut self, has_lease: bool) -> bool {
        let skips = has_lease && !self.include;
        self.skipped += u64::from(skips);
        skips
    }

    /// Like [`Leased::report`], for a command that has no `--leased` flag.
    pub(crate) fn report_without_flag(&self) {
        if self.skipped > 0 {
            eprint_line(format_args!("skipped {} with a lease", keys(self.skipped)));
        }
    }

    /// Prints the number of skipped keys on standard error, unless it is zero.
    pub(crate) fn report(&self) {
        if self.skipped > 0 {
            let left_out = keys(self.skipped);
            eprint_line(format_args!(
                "skipped {left_out} with a lease (use --leased to include them)"
            ));
        }
    }
}
