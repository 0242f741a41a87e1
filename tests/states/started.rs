//! Checks that a suggested restart command matches the way in which the cluster was started.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;

use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

#[tokio::test]
async fn a_service_is_started_as_a_service() {
    let mut site = Site::prepare(3, 0, "");
    let socket = site.cluster.path("notify");
    let _systemd = UnixDatagram::bind(&socket).unwrap();
    site.variables = vec![("NOTIFY_SOCKET".to_owned(), socket.display().to_string())];
    (0..3).for_each(|i| site.run(i));
    site.settle().await;
    site.cluster.kill9(2);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes go on", NO_RESERVE];
    let found = site.is(State { name: "a service is down", findings: &down, ..WELL }).await;
    // Install stubs for `sudo` and `systemctl`.
    for (name, line) in [
        ("sudo", "exec \"$@\""),
        ("systemctl", "[ \"$*\" = \"start quicraft\" ] && exec quicraft node"),
    ] {
        let path = site.programs().join(name);
        fs::write(&path, format!("#!/bin/sh\n{line}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    site.start_as_told(&found);
    site.settle().await;
    site.is(State { name: "the service is back", ..WELL }).await;
    site.end();
}
