//! A machine with its own network namespace and disk, which runs at most one server process.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use harness::mounts::{MEDIUM_EXT4, Mount, fill, run};
use harness::{Process, clear_env};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::{Resource, Rlimit, Signal, setrlimit};

use super::namespaces::{DEVICE, NetworkNamespace};
use super::router::{MTU, SMALL_MTU};
use super::{file_faults, slow_fsync};
use crate::plan::machine_set::MachineId;
use crate::plan::script::{Condition, FileFault};

/// The data directory, relative to the machine's directory.
pub(crate) const DATA: &str = "disk/data";
pub(crate) const FEW_DESCRIPTORS: u64 = 200;

pub(crate) struct Machine {
    id: MachineId,
    /// The working directory of the machine's processes.
    pub(crate) dir: PathBuf,
    /// Declared before the disk, so that the process is killed before the disk is unmounted.
    process: Option<Process>,
    disk: Mount,
    network: NetworkNamespace,
    is_frozen: bool,
    has_few_descriptors: bool,
}

impl Machine {
    pub(super) fn create(
        id: MachineId,
        lab_dir: &Path,
        scratch: &Path,
        network: NetworkNamespace,
    ) -> io::Result<Machine> {
        let dir = lab_dir.join(id.to_string());
        fs::create_dir_all(dir.join("disk"))?;
        let image = scratch.join(format!("{id}.img"));
        let disk =
            Mount::create(&MEDIUM_EXT4, &image, &dir.join("disk")).map_err(io::Error::other)?;
        Ok(Machine {
            id,
            dir,
            process: None,
            disk,
            network,
            is_frozen: false,
            has_few_descriptors: false,
        })
    }

    /// Builds a command that runs on this machine.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        clear_env(&mut command);
        self.network.confine(command.current_dir(&self.dir).stdin(Stdio::null()));
        command
    }

    pub(crate) fn spawn(&mut self, mut server: Command) {
        self.kill();
        if self.has_few_descriptors {
            let limit = Rlimit { current: Some(FEW_DESCRIPTORS), maximum: Some(FEW_DESCRIPTORS) };
            // SAFETY: the closure only makes a system call, which is async-signal-safe.
            unsafe { server.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
        }
        server.env("LD_PRELOAD", self.dir.with_file_name(slow_fsync::LIBRARY));
        let log = self.dir.with_extension("log");
        self.process = Some(Process::spawn(server.stdout(Stdio::null()), &log));
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.is_some() && self.exit_status().is_none()
    }

    /// The status of a process that has exited without being killed.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.try_exit()
    }

    pub(crate) fn last_log_line(&self) -> String {
        let log = self.process.as_ref().map(Process::log).unwrap_or_default();
        log.lines().last().unwrap_or_default().to_owned()
    }

    /// The number of open descriptors of the server process, and its anonymous memory in MiB.
    pub(crate) fn resource_usage(&self) -> Option<(usize, u64)> {
        let pid = self.process.as_ref()?.pid();
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let kib: u64 = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
        Some((descriptors, kib / 1024))
    }

    pub(crate) fn terminate(&mut self) {
        if self.is_running() {
            self.process.as_ref().unwrap().signal(Signal::TERM);
        }
    }

    /// Suspends or resumes the server process, but not an etcd that it has started.
    pub(crate) fn suspend(&self, is_suspended: bool) {
        self.process.as_ref().unwrap().signal(if is_suspended {
            Signal::STOP
        } else {
            Signal::CONT
        });
    }

    /// Kills only the server process, and waits until any etcd that it has started is gone too.
    pub(crate) fn kill(&mut self) {
        let Some(group) = self.process.take().map(|process| process.pid()) else { return };
        let started = Instant::now();
        while has_processes(group) {
            assert!(started.elapsed() < crate::wait::timeout(), "etcd has outlived its supervisor");
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether an etcd process runs as a child of the server.
    pub(crate) fn has_child(&self) -> bool {
        self.process.as_ref().is_some_and(|process| has_processes(process.pid()))
    }

    pub(crate) fn cut_power(&mut self) {
        self.kill();
        self.disk.cut_power();
        self.disk.unmount();
        self.disk.mount();
    }

    /// Kills the process, and deletes the data directory.
    pub(crate) fn wipe(&mut self) {
        self.delete(&[DATA]);
    }

    /// Like [`Machine::wipe`], and also deletes the configuration and the certificates.
    pub(crate) fn reinstall(&mut self) {
        self.delete(&[DATA, "node.toml", "certs"]);
    }

    fn delete(&mut self, paths: &[&str]) {
        self.kill();
        run(self.command("rm").arg("-rf").args(paths));
    }

    /// Returns the affected file, or `None` if the member has no file of that kind.
    pub(crate) fn corrupt(&self, fault: FileFault) -> Option<PathBuf> {
        file_faults::inject(fault, &self.dir.join(DATA), self.id)
    }

    /// Applies the part of a condition that is local to the machine.
    pub(super) fn set(&mut self, condition: Condition, is_imposed: bool) {
        match condition {
            Condition::SmallMtu => {
                let mtu = if is_imposed { SMALL_MTU } else { MTU };
                run(self.command("ip").args(["link", "set", DEVICE, "mtu", &mtu.to_string()]));
            }
            Condition::FullDisk => {
                let was_frozen = self.is_frozen;
                self.freeze(false);
                self.set_full(is_imposed);
                self.freeze(was_frozen);
            }
            Condition::HungDisk => self.freeze(is_imposed),
            Condition::SlowFsync => slow_fsync::set(&self.dir, is_imposed),
            Condition::FewDescriptors => self.has_few_descriptors = is_imposed,
            _ => {}
        }
    }

    fn freeze(&mut self, is_frozen: bool) {
        if self.is_frozen != is_frozen {
            self.disk.freeze(is_frozen);
            self.is_frozen = is_frozen;
        }
    }

    /// Whether the disk has little more free space than a member reserves for its maintenance.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let space = statvfs(&self.disk.path).unwrap();
        space.f_bavail < space.f_blocks / 6
    }

    fn set_full(&self, is_full: bool) {
        let dir = self.disk.path.join("other-program");
        if is_full {
            fs::create_dir(&dir).unwrap();
            let [bulk, _rest] = ["bulk", "rest"].map(|it| fs::File::create(dir.join(it)).unwrap());
            let space = statvfs(&dir).unwrap();
            // Allocating is cheaper than writing. If it fails, `fill` does all the work.
            let _ = fallocate(bulk, FallocateFlags::empty(), 0, space.f_bavail * space.f_frsize);
            fill(&dir.join("rest"));
        } else {
            fs::remove_dir_all(dir).unwrap();
        }
        // A power cut must not undo the change.
        run(Command::new("sync").arg("--file-system").arg(&self.disk.path));
    }
}

impl Drop for Machine {
    /// A process that waits for a frozen disk cannot be killed.
    fn drop(&mut self) {
        self.freeze(false);
        self.kill();
    }
}

/// Whether a process group has a live process other than its leader.
fn has_processes(group: u32) -> bool {
    let pid = |entry: fs::DirEntry| entry.file_name().to_str()?.parse::<u32>().ok();
    // SAFETY: the call involves no memory. rustix cannot return the group 0 of kernel threads.
    let group_of = |pid: u32| unsafe { libc::getpgid(pid as i32) };
    let is_live = |pid: u32| {
        // A zombie keeps its files until its last thread has exited.
        let status = fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|it| !(it.contains("State:\tZ") && it.contains("Threads:\t1\n")))
    };
    let mut all = fs::read_dir("/proc").unwrap().flatten().filter_map(pid);
    all.any(|pid| pid != group && group_of(pid) == group as i32 && is_live(pid))
}
