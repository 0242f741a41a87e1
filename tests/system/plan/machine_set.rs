//! The machines of a run, and sets of them.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::{BitAnd, BitOr, Sub};
use std::str::FromStr;

pub(crate) const MACHINES: usize = 5;

/// The index of a machine. Machine 0 is named `m1`, and so is the member that it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineId(pub(crate) usize);

impl MachineId {
    /// The machine's address in the private network of the run.
    pub(crate) fn ip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.0 as u8 + 1)
    }

    pub(crate) fn host(self) -> String {
        format!("{self}.test")
    }

    pub(crate) fn next(self) -> MachineId {
        MachineId((self.0 + 1) % MACHINES)
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "m{}", self.0 + 1)
    }
}

impl FromStr for MachineId {
    type Err = ();

    fn from_str(name: &str) -> Result<MachineId, ()> {
        MachineSet::ALL.iter().find(|id| id.to_string() == name).ok_or(())
    }
}

/// A set of machines, written as `m1,m3`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MachineSet(u8);

impl MachineSet {
    pub(crate) const NONE: MachineSet = MachineSet(0);
    pub(crate) const ALL: MachineSet = MachineSet::first(MACHINES);

    pub(crate) const fn first(count: usize) -> MachineSet {
        MachineSet((1 << count) - 1)
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn contains(self, other: impl Into<MachineSet>) -> bool {
        (other.into() - self).is_empty()
    }

    pub(crate) fn intersects(self, other: MachineSet) -> bool {
        !(self & other).is_empty()
    }

    pub(crate) fn is_majority_of(self, members: MachineSet) -> bool {
        2 * (self & members).len() > members.len()
    }

    pub(crate) fn insert(&mut self, other: impl Into<MachineSet>) {
        *self = *self | other;
    }

    pub(crate) fn remove(&mut self, other: impl Into<MachineSet>) {
        *self = *self - other;
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = MachineId> {
        (0..MACHINES).filter(move |index| self.0 & (1 << index) != 0).map(MachineId)
    }

    /// Formats each machine, and separates the results with commas.
    pub(crate) fn join(self, format: impl Fn(MachineId) -> String) -> String {
        self.iter().map(format).collect::<Vec<_>>().join(",")
    }
}

impl From<MachineId> for MachineSet {
    fn from(id: MachineId) -> MachineSet {
        MachineSet(1 << id.0)
    }
}

impl FromIterator<MachineId> for MachineSet {
    fn from_iter<T: IntoIterator<Item = MachineId>>(ids: T) -> MachineSet {
        ids.into_iter().fold(MachineSet::NONE, BitOr::bitor)
    }
}

impl<T: Into<MachineSet>> BitOr<T> for MachineSet {
    type Output = MachineSet;

    fn bitor(self, other: T) -> MachineSet {
        MachineSet(self.0 | other.into().0)
    }
}

impl BitAnd for MachineSet {
    type Output = MachineSet;

    fn bitand(self, other: MachineSet) -> MachineSet {
        MachineSet(self.0 & other.0)
    }
}

impl<T: Into<MachineSet>> Sub<T> for MachineSet {
    type Output = MachineSet;

    fn sub(self, other: T) -> MachineSet {
        MachineSet(self.0 & !other.into().0)
    }
}

impl fmt::Display for MachineSet {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&self.join(|id| id.to_string()))
    }
}

impl FromStr for MachineSet {
    type Err = ();

    fn from_str(names: &str) -> Result<MachineSet, ()> {
        names.split(',').map(str::parse::<MachineId>).collect()
    }
}
