//! Every start command on every state of a data directory, and after a crash at every step.

mod agreement;
mod crashes;
mod machine;
mod root_password;
mod states;

const NODE: &str = "quicraft node $NODE";
const INIT: &str = "quicraft node $NODE --init";
const NEW: &str = "quicraft node $NODE --new --host 127.0.0.1";
const INIT_OR_JOIN: &str = "quicraft node $NODE --init-or-join";
const JOIN: &str = "quicraft node $NODE --join $SEED";
const REJOIN: &str = "quicraft node $NODE --join $SEED --rejoin";
const FORCE: &str = "quicraft node $NODE --force-new-cluster";
const RESTORE: &str = "quicraft node $NODE --new --host 127.0.0.1 --restore $BACKUP";
const SNAPSHOT_RESTORE: &str = "quicraft snapshot restore $BACKUP $NODE";
const CLUSTER: &str = "quicraft cluster -n 1 --etcd-tls off --base-port $BASE";
const ETCD: &str = "quicraft etcd $ETCD";
const ETCD_JOIN: &str = "quicraft etcd $ETCD $EXISTING";
const ETCD_FORCE: &str = "quicraft etcd $ETCD --force-new-cluster";
const ETCD_RESTORE: &str = "quicraft snapshot restore $BACKUP --data-dir data/n1 --name n1 \
    --initial-cluster n1=$PEER_URL";

const COMMANDS: [&str; 14] = [
    NODE,
    INIT,
    NEW,
    INIT_OR_JOIN,
    JOIN,
    REJOIN,
    FORCE,
    RESTORE,
    SNAPSHOT_RESTORE,
    CLUSTER,
    ETCD,
    ETCD_JOIN,
    ETCD_FORCE,
    ETCD_RESTORE,
];

const SEED_STANDBY: &str = "quicraft etcd $SEED_ETCD --heartbeat-interval 20";
const CERTIFICATES: &str = "quicraft cert init && quicraft cert node n1";
const ETCD_DATA: &str = "mkdir -p data/n1 && cp -r --remove-destination ../etcd/member data/n1";
/// Moves the files of `quicraft etcd` to where its first release kept them.
const FLATTEN: &str = "cd data/n1 && mv member/quicraft/* . && rm -r member";
