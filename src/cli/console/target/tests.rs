use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};

use super::*;

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn write(target: Target, bytes: &[u8]) -> Result {
    let mut file = target.staging_file().unwrap();
    file.write_all(bytes).unwrap();
    target.copy_staged(file)
}

fn refused(name: &Path) -> String {
    let failure = Target::open(name, false).unwrap_err();
    assert_eq!(failure.code(), 2);
    failure.to_string()
}

#[test]
fn a_new_file_appears_atomically_with_mode_0600() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new");
    let target = Target::open(&path, false).unwrap();
    assert!(names(dir.path()).is_empty(), "the file must not be visible before it is published");
    write(target, b"bytes").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"bytes");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(names(dir.path()), ["new"]);
}

#[test]
fn an_existing_file_is_replaced_only_on_request_and_on_completion() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("old");
    fs::write(&path, "old").unwrap();
    assert!(refused(&path).contains("old already exists: use --overwrite"));
    drop(Target::open(&path, true).unwrap());
    assert_eq!(fs::read(&path).unwrap(), b"old");
    write(Target::open(&path, true).unwrap(), b"new").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"new");
    assert_eq!(names(dir.path()), ["old"]);
}

#[test]
fn an_empty_file_is_replaced_without_a_request() {
    let file = tempfile::NamedTempFile::new().unwrap();
    write(Target::open(file.path(), false).unwrap(), b"new").unwrap();
    assert_eq!(fs::read(file.path()).unwrap(), b"new");
}

#[test]
fn only_one_of_several_concurrent_writers_creates_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x");
    let all: Vec<_> = (0..3).map(|_| Target::open(&path, false).unwrap()).collect();
    let written: Vec<_> =
        all.into_iter().zip([b"a", b"b", b"c"]).map(|(target, byte)| write(target, byte)).collect();
    assert!(written[0].is_ok() && written[1].is_err() && written[2].is_err());
    assert_eq!(fs::read(&path).unwrap(), b"a");
    assert_eq!(names(dir.path()), ["x"]);
}

#[test]
fn a_symlink_is_kept_and_its_target_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let sub = dir.path().join("sub");
    let link = dir.path().join("link");
    fs::create_dir(&sub).unwrap();
    symlink("second", &link).unwrap();
    symlink("sub/real", dir.path().join("second")).unwrap();
    write(Target::open(&link, false).unwrap(), b"1").unwrap();
    assert!(refused(&link).contains("already exists"));
    write(Target::open(&link, true).unwrap(), b"2").unwrap();
    assert_eq!(fs::read(sub.join("real")).unwrap(), b"2");
    assert_eq!(fs::read_link(&link).unwrap(), Path::new("second"));
}

#[test]
fn devices_are_written_in_place() {
    for device in ["/dev/null", "/dev/full"] {
        let target = Target::open(Path::new(device), false).unwrap();
        assert!(matches!(target.dest, Destination::Existing));
        assert_eq!(write(target, b"x").is_ok(), device == "/dev/null");
        assert!(fs::metadata(device).unwrap().file_type().is_char_device());
    }
}

#[test]
fn an_open_file_descriptor_is_appended_to() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    fs::write(&path, "before ").unwrap();
    let open = File::open(&path).unwrap();
    let name = format!("/dev/fd/{}", open.as_raw_fd());
    write(Target::open(Path::new(&name), false).unwrap(), b"after").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"before after");
}

#[test]
fn an_invalid_path_is_rejected_immediately() {
    let dir = tempfile::tempdir().unwrap();
    assert!(refused(dir.path()).contains("is a directory: specify a file name"));
    assert!(refused(&dir.path().join("new/")).contains("is a directory"));
    let missing = refused(&dir.path().join("no/such"));
    assert!(missing.contains("no/such: No such file or directory"), "{missing}");
    symlink("loop", dir.path().join("loop")).unwrap();
    assert!(refused(&dir.path().join("loop")).contains("loop"));
    assert_eq!(names(dir.path()), ["loop"]);
}
