//! Creates a certificate directory, and checks whether its files can be replaced.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

/// Creates a certificate directory with mode 0700 if necessary. A new or empty directory gets a
/// `.gitignore`, so that git does not offer its private keys. Any other directory may hold files
/// that belong in a repository.
#[cfg(feature = "server")]
pub(crate) fn create_dir(dir: &Path) -> Result<(), super::Error> {
    use std::io::ErrorKind::AlreadyExists;
    use std::os::unix::fs::DirBuilderExt;

    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(super::Error::io("create", dir))?;
    if !fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none()) {
        return Ok(());
    }
    let path = dir.join(".gitignore");
    let content = b"# This directory contains private keys.\n*\n";
    match crate::disk::write_new(&path, 0o644, false, content) {
        Err(error) if error.kind() == AlreadyExists => Ok(()),
        written => written.map_err(super::Error::io("write", &path)),
    }
}

/// Whether this process can replace `NAME.crt`, or the file to which it links.
pub(crate) fn is_writable(dir: &Path, name: &str) -> bool {
    let certificate = dir.join(format!("{name}.crt"));
    let target = certificate.canonicalize().ok();
    std::iter::once(certificate).chain(target).any(|file| {
        // The name is random, because processes and containers may share the directory.
        let random = RandomState::new().hash_one(&file);
        let probe = file.with_file_name(format!(".quicraft-{random:x}.tmp"));
        fs::File::create_new(&probe).is_ok() && fs::remove_file(&probe).is_ok()
    })
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_or_empty_directory_is_hidden_from_git() {
        let root = tempfile::tempdir().unwrap();
        let [new, empty, used, own] =
            ["a/b", "empty", "used", "own"].map(|it| root.path().join(it));
        [&empty, &used, &own].into_iter().try_for_each(fs::create_dir).unwrap();
        fs::write(used.join("main.go"), "").unwrap();
        fs::write(own.join(".gitignore"), "*.key\n").unwrap();
        for (dir, last_line) in
            [(new, Some("*")), (empty, Some("*")), (used, None), (own, Some("*.key"))]
        {
            create_dir(&dir).unwrap();
            let text = fs::read_to_string(dir.join(".gitignore")).unwrap_or_default();
            assert_eq!(text.lines().last(), last_line, "{dir:?}");
        }
    }

    #[test]
    fn checking_a_directory_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_writable(dir.path(), "app") && !is_writable(&dir.path().join("gone"), "app"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
