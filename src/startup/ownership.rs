//! Explains a "Permission denied" that files of another user have caused, typically after one
//! start or restore as root.

use std::error::Error as _;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io, iter};

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use super::error::Error;
use crate::datadir::EtcdDir;
use crate::text::shell_quote;

/// Returns the cause and the remedy if access was denied and `data` has files of another user.
pub(crate) fn ownership_advice(error: &Error, data: &Path) -> Option<String> {
    // These variants keep no cause, so the permissions of the files decide alone.
    if !is_permission_denied(error) && !matches!(error, Error::Refused(_) | Error::Invalid(_)) {
        return None;
    }
    // With etcd's flags, the node also writes files outside its own subdirectory.
    let owns_data = |root: &&Path| EtcdDir::new(root).node_dir() == data;
    let data = data.ancestors().find(owns_data).unwrap_or(data);
    // `chown -R` does not follow a symbolic link.
    let data = fs::canonicalize(data).or_else(|_| path::absolute(data)).ok()?;
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let (path, owner) = find_foreign(&data, user)?;
    Some(format!(
        "{} belongs to user ID {owner}, but the node runs as user ID {user}: start the node as \
         the owner, or run `sudo chown -R {user}:{group} {}`",
        path.display(),
        shell_quote(&data.to_string_lossy())
    ))
}

fn is_permission_denied(error: &Error) -> bool {
    iter::successors(error.source(), |&cause| cause.source()).any(|cause| {
        let shared = cause.downcast_ref::<Arc<io::Error>>().map(|it| it.kind());
        let kind = cause.downcast_ref::<io::Error>().map(io::Error::kind).or(shared);
        kind == Some(io::ErrorKind::PermissionDenied)
    })
}

/// Returns an entry of another user that this process cannot read and write, and its owner.
fn find_foreign(path: &Path, user: u32) -> Option<(PathBuf, u32)> {
    let found = fs::symlink_metadata(path).ok().filter(|_| !path.ends_with("lost+found"))?;
    let is_denied = access(path, Access::READ_OK | Access::WRITE_OK) == Err(Errno::ACCESS);
    if is_denied && found.uid() != user {
        return Some((path.to_owned(), found.uid()));
    }
    if !found.is_dir() {
        return None;
    }
    fs::read_dir(path).ok()?.flatten().find_map(|entry| find_foreign(&entry.path(), user))
}
