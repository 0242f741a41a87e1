//! The table of injected faults and their outcomes.

use std::collections::BTreeMap;
use std::fmt;

/// The outcome counts for one kind of fault.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Row {
    pub(super) cases: u64,
    pub(super) intact: u64,
    pub(super) repaired: u64,
    pub(super) refused: u64,
    pub(super) silent_losses: u64,
    pub(super) wrong_refusals: u64,
}

impl Row {
    fn add(&mut self, other: Row) {
        self.cases += other.cases;
        self.intact += other.intact;
        self.repaired += other.repaired;
        self.refused += other.refused;
        self.silent_losses += other.silent_losses;
        self.wrong_refusals += other.wrong_refusals;
    }
}

/// The outcome counts, by kind of fault.
#[derive(Debug, Default)]
pub(super) struct Table(BTreeMap<&'static str, Row>);

impl Table {
    pub(super) fn row(&mut self, fault: &'static str) -> &mut Row {
        self.0.entry(fault).or_default()
    }

    pub(super) fn take(&mut self, other: Table) {
        other.0.into_iter().for_each(|(fault, row)| self.row(fault).add(row));
    }

    pub(super) fn check(&self) {
        eprintln!("{self}");
        for (fault, row) in &self.0 {
            assert!(row.cases > 0, "{fault}");
            assert_eq!((row.silent_losses, row.wrong_refusals), (0, 0), "{fault}");
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let head =
            ["fault", "cases", "intact", "repair", "rejected", "silent losses", "false alarms"];
        writeln!(
            f,
            "{:<42} {:>7} {:>7} {:>7} {:>8} {:>14} {:>15}",
            head[0], head[1], head[2], head[3], head[4], head[5], head[6]
        )?;
        for (fault, row) in &self.0 {
            let Row { cases, intact, repaired, refused, silent_losses, wrong_refusals } = row;
            writeln!(
                f,
                "{fault:<42} {cases:>7} {intact:>7} {repaired:>7} {refused:>8} {silent_losses:>14} \
                 {wrong_refusals:>15}"
            )?;
        }
        Ok(())
    }
}
