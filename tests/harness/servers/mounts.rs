//! File systems in image files, mounted through loop devices. Mounting requires root.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::{Cluster, WAIT_TIMEOUT};

/// A file system type and the size with which the tests create it.
pub struct FileSystem {
    pub name: &'static str,
    /// The `mkfs` command and its flags; empty for tmpfs.
    mkfs: &'static [&'static str],
    mebibytes: u64,
    /// The logical block size of the loop device.
    block_bytes: u32,
}

const fn file_system(
    name: &'static str,
    mkfs: &'static [&'static str],
    mebibytes: u64,
) -> FileSystem {
    FileSystem { name, mkfs, mebibytes, block_bytes: 512 }
}

pub const EXT4: FileSystem = file_system("ext4", &["mkfs.ext4", "-q", "-F", "-m", "0"], 48);
/// An ext4 with space for one node and a few snapshots.
pub const MEDIUM_EXT4: FileSystem =
    file_system("ext4", &["mkfs.ext4", "-q", "-F", "-m", "0", "-b", "4096"], 400);
/// An ext4 with space for three nodes with default settings.
pub const LARGE_EXT4: FileSystem = FileSystem { mebibytes: 4096, ..EXT4 };
/// An ext4 with all its metadata in the first `EXT4_METADATA_SIZE` bytes of the device.
pub const EXT4_PACKED: FileSystem = file_system(
    "ext4",
    &[
        "mkfs.ext4",
        "-q",
        "-F",
        "-m",
        "0",
        "-E",
        "packed_meta_blocks=1,lazy_itable_init=0,lazy_journal_init=0",
    ],
    48,
);
pub const EXT4_METADATA_SIZE: &str = "8MiB";
pub const XFS: FileSystem = file_system("XFS", &["mkfs.xfs", "-q"], 300);
pub const BTRFS: FileSystem = file_system("btrfs", &["mkfs.btrfs", "-q"], 128);
pub const TMPFS: FileSystem = file_system("tmpfs", &[], 48);
/// XFS with 16 KiB blocks. Mounting it requires Linux 6.12, and its loop device Linux 6.15.
pub const LARGE_BLOCKS: FileSystem = FileSystem {
    block_bytes: 16 << 10,
    ..file_system("XFS", &["mkfs.xfs", "-q", "-b", "size=16384", "-s", "size=16384"], 300)
};

impl FileSystem {
    /// Checks that this machine can create and mount the file system.
    pub fn probe(&self) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let mount_point = dir.path().join("mount");
        fs::create_dir(&mount_point).unwrap();
        Mount::create(self, &dir.path().join("image"), &mount_point).map(drop)
    }
}

/// Gives the calling thread, and the threads and processes that it starts, their own mounts.
///
/// Any other program that creates a mount namespace would otherwise get a copy of these mounts,
/// which keeps their devices in use after they are unmounted.
pub fn enter_new_mounts() -> std::io::Result<()> {
    // SAFETY: the call takes no pointer, and moves only this thread.
    if unsafe { libc::unshare(libc::CLONE_NEWNS) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    run(Command::new("mount").args(["--make-rprivate", "/"]));
    Ok(())
}

/// A mounted file system. Dropping it unmounts the file system.
pub struct Mount {
    pub path: PathBuf,
    /// The path of the loop device (`Ok`), or the size of a tmpfs in MiB (`Err`).
    device: Result<String, u64>,
}

impl Mount {
    /// Creates a file system and mounts it on a node's data directory, preserving the data.
    pub fn under(cluster: &Cluster, node: usize, fs_type: &FileSystem) -> Mount {
        Mount::with_image(cluster, node, fs_type, &cluster.path(&format!("disk{node}")))
    }

    /// Like `under`, but stores the file system in the given image file.
    pub fn with_image(cluster: &Cluster, node: usize, fs_type: &FileSystem, image: &Path) -> Mount {
        let data = cluster.path(&format!("data/n{}", node + 1));
        let aside = data.with_extension("aside");
        fs::rename(&data, &aside).unwrap();
        fs::create_dir(&data).unwrap();
        let mount = Mount::create(fs_type, image, &data).unwrap();
        run(Command::new("cp").arg("-a").arg(aside.join(".")).arg(data));
        run(Command::new("sync").arg("--file-system").arg(&mount.path));
        mount
    }

    /// Creates a file system and mounts it on an empty directory.
    pub fn create(fs_type: &FileSystem, image: &Path, mount_point: &Path) -> Result<Mount, String> {
        let mount = match fs_type.mkfs {
            [] => Mount { path: mount_point.to_owned(), device: Err(fs_type.mebibytes) },
            [program, flags @ ..] => {
                let file = fs::File::create(image).unwrap();
                file.set_len(fs_type.mebibytes << 20).unwrap();
                let sectors = format!("--sector-size={}", fs_type.block_bytes);
                let device = try_run(
                    Command::new("losetup").args(["--find", "--show", &sectors]).arg(image),
                )?;
                let mount =
                    Mount { path: mount_point.to_owned(), device: Ok(device.trim().to_owned()) };
                try_run(Command::new(program).args(flags).arg(device.trim()))?;
                mount
            }
        };
        mount.try_mount()?;
        Ok(mount)
    }

    /// The path of the loop device.
    pub fn device(&self) -> &str {
        self.device.as_ref().unwrap()
    }

    /// Mounts the file system again, once the kernel has released the device. Until then, a mount
    /// would reuse the state of the previous one, including a simulated power cut.
    pub fn mount(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let claim =
            || fs::File::options().read(true).custom_flags(libc::O_EXCL).open(self.device());
        while let Err(error) = claim() {
            assert!(Instant::now() < deadline, "the device is still in use: {error}");
            std::thread::sleep(Duration::from_millis(20));
        }
        // A child that another test is starting can hold the claim for a moment.
        while let Err(error) = self.try_mount() {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn try_mount(&self) -> Result<(), String> {
        let mut command = Command::new("mount");
        match &self.device {
            Ok(device) => command.arg(device),
            Err(mebibytes) => {
                command.args(["-t", "tmpfs", "-o", &format!("size={mebibytes}M"), "none"])
            }
        };
        try_run(command.arg(&self.path)).map(drop)
    }

    /// Unmounts the file system, retrying while a process still uses it.
    pub fn unmount(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while let Err(error) = try_run(Command::new("umount").arg(&self.path)) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Freezes the file system, which blocks all writes, or unfreezes it.
    pub fn freeze(&self, is_frozen: bool) {
        let how = if is_frozen { "--freeze" } else { "--unfreeze" };
        run(Command::new("fsfreeze").arg(how).arg(&self.path));
    }

    /// Simulates a power cut: everything that the file system has not written to its device is
    /// lost, including unflushed journal entries.
    pub fn cut_power(&self) {
        let root = fs::File::open(&self.path).unwrap();
        let no_log_flush: u32 = 2;
        // SAFETY: FS_IOC_SHUTDOWN reads one u32 through the pointer, which refers to a live local.
        let result =
            unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN, &raw const no_log_flush) };
        assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    }
}

/// `_IOR('X', 125, __u32)` from linux/fs.h.
const FS_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587d;

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.path).output();
        if let Ok(device) = &self.device {
            let _ = Command::new("losetup").arg("--detach").arg(device).output();
        }
    }
}

/// Runs a command that must succeed.
pub fn run(command: &mut Command) {
    try_run(command).unwrap();
}

/// Runs a command and returns its output.
fn try_run(command: &mut Command) -> Result<String, String> {
    match command.output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => {
            Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim()))
        }
        Err(error) => Err(format!("{command:?}: {error}")),
    }
}

/// Writes to a file until its file system is full.
pub fn fill(path: &Path) {
    use std::io::Write as _;
    let mut file = fs::File::create(path).unwrap();
    for bytes in [64 << 10, 4 << 10] {
        let zeros = vec![0; bytes];
        while file.write_all(&zeros).is_ok() {}
        let _ = file.sync_all();
    }
}
