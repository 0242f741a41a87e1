//! What must hold after every procedure.

use std::collections::BTreeSet;

use harness::until;

use super::cluster::{APPLICATION, Cluster};
use super::keys::Port;
use crate::site::WORKSTATION;

pub(super) fn check(cluster: &mut Cluster) {
    check_one_cluster(cluster);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(check_credentials(cluster));
}

/// The cluster is healthy, and a write through any member reaches all members.
fn check_one_cluster(cluster: &mut Cluster) {
    cluster.until_healthy();
    for member in &cluster.members {
        let key = format!("key-{:x}", cluster.rng.next_u64());
        let put = format!("quicraft put {key} value --name app --endpoints {}", member.endpoint());
        cluster.site.until(APPLICATION, &put, |_| true);
        cluster.keys.insert(key);
    }
    let has_keys = |output: &str| output.lines().eq(&cluster.keys);
    for member in &cluster.members {
        let scan = format!("quicraft scan --keys-only --local --endpoints {}", member.endpoint());
        cluster.site.until(WORKSTATION, &scan, has_keys);
    }
    cluster.site.until(APPLICATION, "quicraft scan --keys-only --name app", has_keys);
}

/// Every port of every member accepts a current key, and refuses all retired keys.
async fn check_credentials(cluster: &Cluster) {
    let mut retired = [&cluster.retired_nodes[..], &cluster.retired_clients].concat();
    // Certificates are public, so the holder of a node's key also has all later ones for its name.
    for old in &cluster.retired_nodes {
        let machines = cluster.members.iter().map(|it| it.machine).chain([WORKSTATION]);
        for current in machines.filter_map(|machine| cluster.key_on(machine, &old.name)) {
            let mut copy = old.clone();
            copy.certificate = current.certificate;
            retired.push(copy);
        }
    }
    // A machine can hold a certificate whose CA has left its `ca.crt`.
    let former_authorities: BTreeSet<&str> = retired.iter().map(|it| &*it.authorities).collect();
    let former_authorities = String::from_iter(former_authorities);
    for member in &cluster.members {
        let own = || cluster.key_on(member.machine, &member.name).unwrap();
        until(&format!("{} to accept its own key", member.name), async || {
            let ports = own().accepting_ports(&member.name, member.machine).await;
            (ports == [Port::Native, Port::Peer, Port::Etcd]).then_some(())
        })
        .await;
        for mut copy in retired.iter().cloned() {
            copy.authorities = own().authorities + &former_authorities;
            until(
                &format!("{} to refuse a retired key of {}", member.name, copy.name),
                async || {
                    copy.accepting_ports(&member.name, member.machine)
                        .await
                        .is_empty()
                        .then_some(())
                },
            )
            .await;
        }
    }
}
