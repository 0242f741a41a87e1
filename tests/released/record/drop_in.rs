//! Records a directory that `quicraft etcd` created, and one that it took over from etcd.

use std::fs;
use std::path::Path;

use harness::binary;
use harness::drop_in::DropIn;
use rustix::process::Signal;

use super::write_lines;
use crate::layout::{CREATED, TAKEN_OVER};
use crate::members::responses;
use crate::node::copy;

/// Records both directories. `etcd` is the path of etcd's binary.
pub(crate) async fn freeze(release: &Path, etcd: &Path) {
    for (name, first) in [(CREATED, Path::new(binary())), (TAKEN_OVER, etcd)] {
        let [mut member] = DropIn::cluster();
        member.start(first);
        member.fill(1).await;
        member.enable_auth().await;
        member.stop(Signal::TERM).await;
        if first == etcd {
            trim_etcd_files(&member);
        }
        member.start(binary());
        member.login("root").await;
        member.fill(2).await;
        let expected = responses(&member).await;
        member.stop(Signal::KILL).await;
        copy(&member.data(), &release.join(name).join("data"));
        write_lines(&release.join(name).join("expected.jsonl"), &expected);
    }
}

/// Removes most of the zeros that etcd preallocates in its WAL and its database.
pub(crate) fn trim_etcd_files(member: &DropIn) {
    let dirs =
        ["member/wal", "member/snap"].map(|it| fs::read_dir(member.data().join(it)).unwrap());
    for path in dirs.into_iter().flatten().map(|entry| entry.unwrap().path()) {
        let bytes = fs::read(&path).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        fs::write(path, &bytes[..bytes.len().min(used.next_multiple_of(4096) + 4096)]).unwrap();
    }
}
