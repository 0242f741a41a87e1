//! The checks that the product does not pass yet. They are off unless `--enable` lists them.
//!
//! The commit that fixes a fault removes its entry, and with it the test's workaround.

use std::sync::OnceLock;

use crate::{Result, ensure};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Check {
    /// A client that stops reading a list does not keep a disk full
    ReclaimWithStalledReader,
    /// A store that has filled its disks can be restored onto them
    RestoreOnSameDisks,
    /// A new cluster can be forced on a disk that the store has filled
    ForceOnSameDisk,
    /// No bulk write fails because fsyncs are slow
    LoadWithSlowFsync,
}

pub(crate) static ENABLED: OnceLock<Vec<Check>> = OnceLock::new();

impl Check {
    pub(crate) fn is_enabled(self) -> bool {
        ENABLED.get().is_some_and(|enabled| enabled.contains(&self))
    }

    /// Returns the violation as an error if the check is enabled.
    pub(crate) fn fail(self, violation: String) -> Result {
        ensure!(!self.is_enabled(), "{violation} ({})", self.name());
        Ok(())
    }

    fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).unwrap().get_name().to_owned()
    }
}

/// The flags that enable the same checks in a replay.
pub(crate) fn flags() -> String {
    let enabled = ENABLED.get().into_iter().flatten();
    enabled.map(|check| " --enable ".to_owned() + &check.name()).collect()
}
