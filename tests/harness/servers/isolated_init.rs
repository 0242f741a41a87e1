//! Initializes an initial member while the other members are already running.

use std::fs;

use crate::Cluster;

/// Runs `quicraft node --init` for node `i` with the other nodes unreachable, because the command
/// would otherwise detect their running cluster.
pub fn init_isolated(cluster: &Cluster, i: usize) {
    let path = cluster.path(&format!("n{}.toml", i + 1));
    let config = fs::read_to_string(&path).unwrap();
    let mut isolated = config.clone();
    for other in (0..cluster.len()).filter(|other| *other != i) {
        // Nothing listens on these ports.
        let unreachable = format!("\"127.0.0.1:{}\"", other + 1);
        isolated = isolated.replace(&format!("{:?}", cluster.endpoint(other)), &unreachable);
    }
    fs::write(&path, isolated).unwrap();
    assert!(cluster.node_command(i).arg("--init").status().unwrap().success());
    fs::write(&path, config).unwrap();
}
