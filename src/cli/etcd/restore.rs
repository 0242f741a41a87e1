//! `quicraft snapshot restore --data-dir`: restores a member with the flags of `etcdutl`.

use std::ffi::OsString;
use std::ops::Range;
use std::path::Path;

use super::cluster;
use super::options::Options;
use super::sources::{self, CommandLine};
use crate::cli::admin::snapshot::{self, EtcdMemberFlags, RestoreArgs};
use crate::cli::console::{Failure, HistoryPoint, Result, eprint_line, print_line};
use crate::datadir::{EtcdDir, MemberFile};
use crate::random;
use crate::server::{EtcdMemberSettings, Settings};
use crate::startup::{self, Intent, Reservation};

pub(in crate::cli) fn run(args: &RestoreArgs, data_dir: &Path) -> Result {
    let RestoreArgs { file, point, node, etcd, .. } = args;
    let mut config = node.config_args();
    // etcd allows more names than the `name` setting does.
    let name = config.flags.extract_if(.., |(key, _)| *key == "name").next().map(|(_, name)| name);
    let member = member(name, etcd)?;
    if member.members.len() > 1 && matches!(point.point()?, Some(HistoryPoint::Ago(_))) {
        return Err(Failure::usage(
            "all members must be restored to the same state: give --at a time instead of an age",
        ));
    }
    startup::preview(data_dir, &Intent::InitEtcdFromBackup)?;
    let dir = EtcdDir::new(data_dir);
    let settings = Settings {
        name: member.name.clone(),
        data: dir.node_dir(),
        members: cluster::numbered(member.members.clone()),
        etcd_member: Some(EtcdMemberSettings { dir: dir.node_dir(), ..Default::default() }),
        ..config.load_without_file()?.settings
    };
    let reserve = || Reservation::of_etcd_member(&dir);
    let init =
        |backup, gap| startup::init_etcd_from_backup(&dir, member, &settings, backup, file, gap);
    let Range { start: restored, end: first } =
        snapshot::restore_member(args, &settings, data_dir, reserve, init, Failure::from)?;
    let caveat = if args.is_proposal(&settings.members) {
        ". The members may agree on another member's revision instead"
    } else {
        ""
    };
    let text = format!(
        "restored revision {restored} into {}; the cluster continues at revision {first}. Start \
         the member with its usual flags{caveat}",
        data_dir.display()
    );
    print_line(text).map_err(Failure::after_change)
}

/// The member that `quicraft etcd` would create with these flags.
fn member(name: Option<String>, flags: &EtcdMemberFlags) -> Result<MemberFile> {
    let given = [
        ("name", &name),
        ("initial-cluster", &flags.initial_cluster),
        ("initial-cluster-token", &flags.initial_cluster_token),
        ("initial-advertise-peer-urls", &flags.initial_advertise_peer_urls),
    ];
    let words = given.iter().filter_map(|(flag, it)| Some(format!("--{flag}={}", it.as_ref()?)));
    let words: Vec<OsString> = words.map(OsString::from).collect();
    let CommandLine::Start(values) = sources::parse(&words)? else {
        unreachable!("the flags include neither --help nor --version");
    };
    let options = Options::new(&values)?;
    options.check_first_start()?;
    let mut warnings = Vec::new();
    let members = cluster::initial_members(&options, &mut warnings)
        .map_err(|why| Failure::usage(format!("invalid --initial-cluster: {why}")))?;
    if flags.initial_advertise_peer_urls.is_some() {
        warnings.iter().for_each(|warning| eprint_line(format_args!("warning: {warning}")));
    }
    let secret = random::hex::<32>();
    let etcd_ids = Some(cluster::etcd_ids(&options, None));
    let cluster = cluster::cluster_name(&options);
    Ok(MemberFile { cluster, name: options.name, secret, etcd_ids, members })
}
