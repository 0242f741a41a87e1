//! The log targets of modules that have moved since a release.
//!
//! Log filters and the `target` field of JSON logs keep the released name. The client library runs
//! under its user's subscriber, so its modules set their released target themselves.

/// The target that the messages of a module are reported with.
pub fn released_target(module: &str) -> &str {
    MOVED.iter().find(|(current, _)| *current == module).map_or(module, |(_, released)| released)
}

/// The moved modules whose released target starts with `prefix`.
pub(super) fn moved_from(prefix: &str) -> impl Iterator<Item = &'static str> {
    MOVED.iter().filter(move |(_, released)| released.starts_with(prefix)).map(|(it, _)| *it)
}

/// Each module's current path, and its released target.
const MOVED: &[(&str, &str)] = &[
    ("quicraft::cli::host::first_start", "quicraft::cli::machine::first_start"),
    ("quicraft::cli::host::node", "quicraft::cli::machine::node"),
    ("quicraft::cli::host::stop", "quicraft::cli::machine::stop"),
    ("quicraft::node::maintenance::disk", "quicraft::node::disk_space"),
    ("quicraft::node::run::checkpointer", "quicraft::node::run"),
    ("quicraft::node::value_repair", "quicraft::server::peers::lost_values"),
    ("quicraft::server::credentials::certificates", "quicraft::server::certificates"),
    ("quicraft::server::credentials::hosts", "quicraft::server::certificate_hosts"),
    ("quicraft::server::health::evaluation", "quicraft::server::health::judgement"),
    ("quicraft::server::service::urls", "quicraft::server::clients::urls"),
    ("quicraft::server::settings::setup", "quicraft::server::setup"),
    ("quicraft::store::image::shared::file", "quicraft::store::image::shared::stored"),
    ("quicraft::cli::etcd::exit", "quicraft::cli::host::etcd_member"),
    ("quicraft::server::lifecycle::replacement", "quicraft::server::members::joining"),
    ("quicraft::startup::bootstrap", "quicraft::cli::machine::join"),
    ("quicraft::startup::join", "quicraft::cli::machine::join"),
    ("quicraft::startup::native_peers", "quicraft::cli::machine::join"),
    ("quicraft::startup::retry", "quicraft::server::peers::start"),
    ("quicraft::startup::run", "quicraft::cli::machine::node"),
    ("quicraft::startup::takeover::etcd_check::copy", "quicraft::startup::etcd_check::copy"),
    ("quicraft::startup::takeover::import", "quicraft::cli::etcd::takeover"),
    ("quicraft::startup::takeover::rollout", "quicraft::startup::rollout"),
    ("quicraft::startup::takeover::rollout::checks", "quicraft::startup::rollout::checks"),
    ("quicraft::startup::takeover::standby", "quicraft::startup::standby"),
    ("quicraft::startup::takeover::standby::checks", "quicraft::startup::standby::checks"),
    ("quicraft::startup::takeover::standby::successor", "quicraft::startup::standby::successor"),
];
