//! Checks that a suggested restart command matches the way in which the cluster was started.

use std::fs;
use std::os::unix::net::UnixDatagram;

use harness::states::expected::{HEALTHY, NO_TOLERANCE, State};
use harness::{Bootstrap, Cluster, test_each_bootstrap};

test_each_bootstrap! {
    a_systemd_service_is_restarted_with_systemctl,
}

async fn a_systemd_service_is_restarted_with_systemctl(bootstrap: Bootstrap) {
    let mut deployment = Cluster::builder().size(3).mode(bootstrap).prepare_deployment(0).await;
    let socket = deployment.cluster.path("notify");
    let _systemd = UnixDatagram::bind(&socket).unwrap();
    deployment.env = vec![("NOTIFY_SOCKET".to_owned(), socket.display().to_string())];
    (0..3).for_each(|i| deployment.start_node(i));
    deployment.make_n1_leader().await;
    deployment.cluster.kill9(2);
    let down = ["voter_down: 1 of 3 voters is down (n3): writes succeed", NO_TOLERANCE];
    let findings = deployment
        .expect_state(State { name: "a service is down", findings: &down, ..HEALTHY })
        .await;
    // Install stubs for `sudo` and `systemctl`.
    for (name, line) in [
        ("sudo", "exec \"$@\""),
        ("systemctl", "[ \"$*\" = \"start quicraft\" ] && exec quicraft node"),
    ] {
        let dir = deployment.bin_dir();
        fs::write(dir.join("stub"), format!("#!/bin/sh\n{line}\n")).unwrap();
        // Executing a file that this process wrote fails with ETXTBSY while another thread's child
        // still holds the inherited descriptor.
        assert!(deployment.exec(&dir, &format!("install -m 755 stub {name}")).status.success());
    }
    deployment.start_as_suggested(&findings);
    deployment.make_n1_leader().await;
    deployment.expect_state(State { name: "the service is back", ..HEALTHY }).await;
    deployment.finish();
}
