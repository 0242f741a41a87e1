//! Reads and replaces PEM files, detects changes to them, and checks the permissions of keys.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;

use super::{CA_CERT_FILE, Error, pem};

/// The optional file that contains the CAs' certificate revocation lists (CRLs).
pub(super) const REVOCATION_LISTS: &str = "crl.pem";

/// Reads all certificates in a file. Fails if there are none.
pub(crate) fn read_certificates(
    path: &Path,
    hint: &str,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    pem::certificates(path, &read(path, hint)?)
}

/// Checks that a private key is accessible only to its owner and its group. Group access is allowed
/// because Kubernetes' `fsGroup` sets mode 0440 or 0640 on secrets, and 0660 on other volumes.
pub(super) fn check_key_mode(path: &Path, hint: &str) -> Result<(), Error> {
    const GROUP_READS: u32 = 0o040;
    const GROUP_WRITES: u32 = 0o020;
    let (mode, owner) = mode(path, hint)?;
    if mode & 0o077 & !(GROUP_READS | GROUP_WRITES) != 0 {
        return Err(Error::Exposed { path: path.to_owned(), mode });
    }
    // Do not warn about another user's key, which can only be read through the group.
    let is_own = fs::metadata("/proc/self").is_ok_and(|process| process.uid() == owner);
    if mode & GROUP_READS != 0 && is_own {
        tracing::warn!("the key {} is readable by its group (mode {mode:04o})", path.display());
    }
    Ok(())
}

/// Checks that only the owner has access to `path`. The group access that Kubernetes' `fsGroup`
/// adds at every mount is removed instead, because the image has no shell to run `chmod` in.
#[cfg(feature = "server")]
pub(super) fn check_private(path: &Path, hint: &str) -> Result<(), Error> {
    const FS_GROUP_MODE: u32 = 0o660;
    if mode(path, hint)?.0 == FS_GROUP_MODE
        && fs::set_permissions(path, fs::Permissions::from_mode(0o600)).is_ok()
    {
        tracing::warn!("changed the mode of the key {} from 0660 to 0600", path.display());
    }
    match mode(path, hint)?.0 {
        mode if mode & 0o077 != 0 => Err(Error::Exposed { path: path.to_owned(), mode }),
        _ => Ok(()),
    }
}

/// Atomically creates a file with `mode`, or replaces it and keeps its owner and mode. If `path` is
/// a symbolic link, its target is replaced.
pub(crate) fn replace_file(path: &Path, mode: u32, content: &[u8]) -> Result<(), Error> {
    replace_file_like(path, path, mode, content)
}

/// Like [`replace_file`], with the owner and mode of the file `model`. A private file never becomes
/// readable by all users. This does not use `disk`, which the client library lacks.
pub(super) fn replace_file_like(
    path: &Path,
    model: &Path,
    mode: u32,
    content: &[u8],
) -> Result<(), Error> {
    const LINKS_MAX: usize = 40;
    let follow = |at: &PathBuf| Some(at.parent()?.join(fs::read_link(at).ok()?));
    let links = std::iter::successors(Some(path.to_owned()), follow);
    let at = links.take(LINKS_MAX).last().unwrap_or_default();
    replace_entry(&at, model, mode, content).map_err(Error::io("replace", path))
}

/// Like [`replace_file`], but replaces a symbolic link itself if its target cannot be replaced, as
/// in a mounted Secret or in another user's directory.
pub(super) fn replace_file_or_link(path: &Path, mode: u32, content: &[u8]) -> Result<(), Error> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
    match replace_file(path, mode, content) {
        Err(Error::Io { source, .. })
            if matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem | ResourceBusy)
                && path.is_symlink() =>
        {
            replace_entry(path, path, mode, content).map_err(Error::io("replace", path))
        }
        result => result,
    }
}

/// Atomically replaces the directory entry `at`, without following a link.
fn replace_entry(at: &Path, model: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    // The name is random, because processes and containers may share the directory.
    let new = at.with_file_name(format!(".quicraft-{:x}.tmp", RandomState::new().hash_one(at)));
    let write = || {
        let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(&new)?;
        inherit_access(&file, model, if mode & 0o077 == 0 { 0o640 } else { 0o777 })?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, at)?;
        // A writable directory need not be readable.
        fs::File::open(at.with_file_name(".")).map_or(Ok(()), |dir| dir.sync_all())
    };
    write().inspect_err(|_| drop(fs::remove_file(&new)))
}

/// Gives a new file the owner, group and mode of the file `old` that it replaces, if there is one.
/// Only the permission bits in `mode_max` are kept.
fn inherit_access(new: &fs::File, old: &Path, mode_max: u32) -> io::Result<()> {
    let Ok(old) = fs::metadata(old) else { return Ok(()) };
    // Only root may give a file away, and other users only to a group that they belong to.
    // The systemd service may not call `fchown` at all, but its group is usually already right.
    let has_group = fchown(new, Some(old.uid()), Some(old.gid())).is_ok()
        || new.metadata()?.gid() == old.gid()
        || fchown(new, None, Some(old.gid())).is_ok();
    // Never give a different group more access than all users had.
    let group = if has_group { 0o070 } else { (old.mode() & 0o007) << 3 };
    new.set_permissions(fs::Permissions::from_mode(old.mode() & mode_max & (0o707 | group)))
}

/// The permission bits of a file, and its owner.
fn mode(path: &Path, hint: &str) -> Result<(u32, u32), Error> {
    let metadata = fs::metadata(path).map_err(|source| open_error(path, hint, source))?;
    Ok((metadata.mode() & 0o7777, metadata.uid()))
}

/// Reads a PEM file, and converts it to UTF-8.
pub(crate) fn read(path: &Path, hint: &str) -> Result<Vec<u8>, Error> {
    const FILE_BYTES_MAX: u64 = 16 << 20;
    let mut content = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut content))
        .map_err(|source| open_error(path, hint, source))?;
    if content.len() as u64 > FILE_BYTES_MAX {
        let reason = "it is larger than 16 MiB".to_owned();
        return Err(Error::Format { path: path.to_owned(), reason });
    }
    pem::decode(path, &content)
}

fn open_error(path: &Path, hint: &str, source: io::Error) -> Error {
    let path: PathBuf = path.to_owned();
    match source.kind() {
        io::ErrorKind::NotFound => Error::Missing { path, hint: hint.to_owned() },
        _ => Error::Io { op: "read", path, source },
    }
}

/// The metadata of some files. Comparing stamps detects a change of their content, owner or mode at
/// the cost of one system call per file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp(Vec<Option<FileStamp>>);

/// The mtime and the ctime (seconds and nanoseconds), the inode number and the size.
type FileStamp = ([i64; 4], u64, u64);

impl Stamp {
    /// Reads the current metadata of `ca.crt`, `crl.pem`, `NAME.crt` and `NAME.key`.
    pub fn of(dir: &Path, name: &str) -> Stamp {
        let certificate = format!("{name}.crt");
        let key = format!("{name}.key");
        Stamp::of_files([CA_CERT_FILE, REVOCATION_LISTS, &certificate, &key].map(|it| dir.join(it)))
    }

    pub(crate) fn of_files(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Stamp {
        let stamp = |it: fs::Metadata| {
            ([it.mtime(), it.mtime_nsec(), it.ctime(), it.ctime_nsec()], it.ino(), it.len())
        };
        Stamp(paths.into_iter().map(|path| fs::metadata(path).ok().map(stamp)).collect())
    }
}
