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
    let mut file = target.whole().unwrap();
    file.write_all(bytes).unwrap();
    target.copy_whole(file)
}

fn refused(name: &Path) -> String {
    let failure = Target::open(name, false).unwrap_err();
    assert_eq!(failure.code(), 2);
    failure.to_string()
}

#[test]
fn a_new_file_appears_whole_and_for_its_owner_only() {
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
fn what_is_there_is_replaced_only_if_asked_and_only_at_the_end() {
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
fn of_several_at_a_time_each_is_whole_and_one_gets_the_name() {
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
fn a_link_stays_and_the_file_behind_it_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (sub, link) = (dir.path().join("sub"), dir.path().join("link"));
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
        assert!(matches!(target.place, Place::Existing));
        assert_eq!(write(target, b"x").is_ok(), device == "/dev/null");
        assert!(fs::metadata(device).unwrap().file_type().is_char_device());
    }
}

#[test]
fn what_is_open_already_is_added_to() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    fs::write(&path, "before ").unwrap();
    let open = File::open(&path).unwrap();
    let name = format!("/dev/fd/{}", open.as_raw_fd());
    write(Target::open(Path::new(&name), false).unwrap(), b"after").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"before after");
}

#[test]
fn what_cannot_be_a_file_is_refused_at_once() {
    let dir = tempfile::tempdir().unwrap();
    assert!(refused(dir.path()).contains("is a directory: specify a file name"));
    assert!(refused(&dir.path().join("new/")).contains("is a directory"));
    let missing = refused(&dir.path().join("no/such"));
    assert!(missing.contains("no/such: No such file or directory"), "{missing}");
    symlink("loop", dir.path().join("loop")).unwrap();
    assert!(refused(&dir.path().join("loop")).contains("loop"));
    assert_eq!(names(dir.path()), ["loop"]);
}
