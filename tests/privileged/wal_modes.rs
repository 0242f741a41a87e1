//! The file systems on which the WAL is written through the map by default.

use std::fs;
use std::process::Command;

use harness::binary;
use harness::drop_in::DropIn;
use harness::mapped_wal::mapped_kib;
use harness::mounts::{FileSystem, Mount, run};
use rustix::process::Signal;

/// Checks how a node appends on a file system, and on an overlay of it, as in a container.
pub(crate) async fn default_mode(fs_type: &FileSystem, is_mapped: bool) {
    for is_overlay in [false, true] {
        let [mut member] = DropIn::cluster();
        let data = member.data();
        fs::create_dir(&data).unwrap();
        let disk = Mount::create(fs_type, &data.with_extension("image"), &data).unwrap();
        if is_overlay {
            for layer in ["lower", "upper", "work"] {
                fs::create_dir(data.join(layer)).unwrap();
            }
            let flags =
                ["-t", "overlay", "-o", "lowerdir=lower,upperdir=upper,workdir=work", "none"];
            run(Command::new("mount").args(flags).arg(&data).current_dir(&data));
        }
        member.start(binary());
        member.put("key", "value").await;
        let kib = mapped_kib(member.pid());
        member.stop(Signal::TERM).await;
        if is_overlay {
            disk.unmount();
        }
        assert_eq!(kib > 0, is_mapped, "overlay: {is_overlay}");
        assert_eq!(member.log().contains("not through a memory map"), !is_mapped);
    }
}
