//! The machines, the network and the name service of one run.
//!
//! All of them exist in namespaces that the run creates, and that have no route to any other host.

mod file_faults;
pub(crate) mod machine;
mod namespaces;
mod neighbors;
mod router;
pub(crate) mod slow_fsync;

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::{Index, IndexMut};
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::mounts::{enter_new_mounts, run};

use self::machine::Machine;
use self::namespaces::NetworkNamespace;
use self::router::{CLIENT_HOST, Router};
use crate::plan::machine_set::{MachineId, MachineSet};
use crate::plan::script::Condition;

/// The subdirectory for large files. It is in memory, and disappears with the run.
pub(crate) const SCRATCH: &str = "scratch";

pub(crate) struct Lab {
    pub(crate) dir: PathBuf,
    machines: Vec<Machine>,
    router: Router,
}

impl Lab {
    /// Creates the lab in an empty directory, and moves the calling thread to its client host.
    pub(crate) fn enter(dir: &Path) -> io::Result<Lab> {
        enter_new_mounts()?;
        for (name, text) in [("hosts", ""), ("nsswitch.conf", "hosts: files\n")] {
            fs::write(dir.join(name), text)?;
            run(Command::new("mount")
                .arg("--bind")
                .arg(dir.join(name))
                .arg(format!("/etc/{name}")));
        }
        slow_fsync::build_library(dir);
        let scratch = dir.join(SCRATCH);
        fs::create_dir(&scratch)?;
        run(Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&scratch));
        let (mut machines, mut devices) = (Vec::new(), Vec::new());
        for id in MachineSet::ALL.iter() {
            let (network, device) = NetworkNamespace::enter_new(id.ip())?;
            machines.push(Machine::create(id, dir, &scratch, network)?);
            devices.push(device);
        }
        devices.push(NetworkNamespace::enter_new(CLIENT_HOST.ip())?.1);
        let lab = Lab { dir: dir.to_owned(), machines, router: Router::start(devices) };
        lab.write_hosts(MachineSet::NONE);
        Ok(lab)
    }

    /// Imposes a condition on some machines, or heals it.
    pub(crate) fn set(&mut self, condition: Condition, machines: MachineSet, is_imposed: bool) {
        let affected = if is_imposed { machines } else { MachineSet::NONE };
        self.router.set(condition, affected);
        if condition == Condition::NoDns {
            self.write_hosts(affected);
        }
        machines.iter().for_each(|id| self[id].set(condition, is_imposed));
    }

    /// Limits the rate between the clients and the machines, or lifts the limit.
    pub(crate) fn set_narrow_client_link(&self, is_narrow: bool) {
        self.router.set_narrow_client_link(is_narrow);
    }

    /// Makes some machines look to the `survivors` as if they had no power, or undoes that.
    pub(crate) fn set_unpowered(
        &self,
        machines: MachineSet,
        survivors: MachineSet,
        is_unpowered: bool,
    ) {
        for survivor in survivors.iter().filter(|_| !machines.is_empty()) {
            if is_unpowered {
                self[survivor].lose_neighbors(machines);
            } else {
                self[survivor].regain_neighbors();
            }
        }
    }

    /// Overwrites the file without changing its length, so that a reader never finds it empty.
    fn write_hosts(&self, unresolvable: MachineSet) {
        let mut text = "127.0.0.1 localhost\n".to_owned();
        for id in MachineSet::ALL.iter() {
            let comment = if unresolvable.contains(id) { '#' } else { ' ' };
            text += &format!("{comment}{} {}\n", id.ip(), id.host());
        }
        let mut file = File::options().write(true).open(self.dir.join("hosts")).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }
}

impl Index<MachineId> for Lab {
    type Output = Machine;

    fn index(&self, id: MachineId) -> &Machine {
        &self.machines[id.0]
    }
}

impl IndexMut<MachineId> for Lab {
    fn index_mut(&mut self, id: MachineId) -> &mut Machine {
        &mut self.machines[id.0]
    }
}
