//! Decides whether keys can be the files of a directory. No accepted name leads outside it.

use std::collections::HashSet;

use crate::cli::keys::tree::{GIT, HIDDEN};

/// Linux's `NAME_MAX`.
const PART_BYTES_MAX: usize = 255;
/// Leaves a part of Linux's `PATH_MAX` for the path of the directory.
const NAME_BYTES_MAX: usize = 3072;

/// Checks the names of the keys without their prefix, which must be in order. The error is the
/// first name that cannot be a file, and the reason.
pub(super) fn check<'a>(
    names: impl Iterator<Item = &'a [u8]>,
) -> Result<(), (&'a [u8], &'static str)> {
    let mut files = HashSet::new();
    for name in names {
        check_one(name).map_err(|reason| (name, reason))?;
        // A name sorts before every name that it is the parent of.
        if let Some(parent) = parents(name).find(|parent| files.contains(parent)) {
            return Err((parent, "other keys need a directory of that name"));
        }
        files.insert(name);
    }
    Ok(())
}

/// The directories that contain a file, from the outermost.
pub(super) fn parents(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..name.len()).filter(|&at| name[at] == b'/').map(|at| &name[..at])
}

fn check_one(name: &[u8]) -> Result<(), &'static str> {
    if name.len() > NAME_BYTES_MAX {
        return Err("its path is longer than 3072 bytes");
    }
    for part in name.split(|&byte| byte == b'/') {
        match part {
            b"" => return Err("it ends in a slash, or has two slashes in a row"),
            b"." | b".." => return Err("its path contains . or .."),
            _ if part == GIT.as_bytes() => return Err("its path contains .git"),
            _ if part.contains(&0) => return Err("it contains a NUL byte"),
            _ if part.len() > PART_BYTES_MAX => return Err("a name is longer than 255 bytes"),
            _ => {}
        }
    }
    if name.starts_with(HIDDEN) { Err("names that start with .. are reserved") } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::path::{Component, Path};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_file_cannot_also_be_a_directory() {
        let names = [&b"a"[..], b"a.b", b"a/b/c"];
        assert_eq!(check(names.into_iter()).unwrap_err().0, b"a");
        assert_eq!(check(names[1..].iter().copied()), Ok(()));
    }

    proptest! {
        #[test]
        fn an_accepted_name_is_a_normal_relative_path(name in "[./a\\x00]{0,8}") {
            if check_one(name.as_bytes()).is_ok() {
                let parts = Vec::from_iter(Path::new(&name).components());
                prop_assert!(parts.iter().all(|part| matches!(part, Component::Normal(_))));
                prop_assert_eq!(parts.len(), name.split('/').count());
            }
        }
    }
}
