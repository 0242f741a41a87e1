//! The examples at the end of each command's help.
//!
//! Tests check that every command has an example and that every example parses.

/// Example command lines for `--help`. A command's help also shows its subcommands' examples.
const EXAMPLES: &[&str] = &[
    "quicraft cluster",
    "quicraft cluster -n 5 --data five --base-port 8001",
    "quicraft cluster --members-from nodes.conf",
    "quicraft cluster --restore cluster.snap --data restored --certs restored/certs",
    "quicraft cluster kill n2",
    "quicraft cluster start n2",
    "quicraft cluster plan n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 -o files",
    "quicraft node --new --host 10.0.0.1  # bootstrap a new cluster",
    "quicraft node --new --host 10.0.0.1 --restore s3://bucket/prod --ca-from /mnt/safe",
    "quicraft node --force-new-cluster  # after a permanent loss of quorum",
    "quicraft node --join 10.0.0.1:7001  # join an existing cluster",
    "quicraft node --init  # first start of an initial member listed in node.toml",
    "quicraft node  # every later start",
    "quicraft etcd --data-dir /var/lib/etcd",
    "quicraft cert init --cluster orders",
    "quicraft cert node n1 --host 10.0.0.1 --host n1.example",
    "quicraft cert client  # read-write access, for applications",
    "quicraft cert client operator --role admin  # can also manage members",
    "quicraft cert renew n1",
    "quicraft cert renew --all",
    "quicraft cert renew --watch -- systemctl reload app  # on the machine of an etcd client",
    "quicraft cert revoke app  # after its private key was compromised",
    "quicraft cert show",
    "quicraft put greeting hello",
    "quicraft put --literal -- \"$key\" \"$value\"  # in a script: stores any text",
    "quicraft put note @note.txt",
    "date | quicraft put today -",
    "quicraft put owner ann --if-absent",
    "quicraft put owner bob --if-value ann --prev",
    "quicraft put session/7 ann --ttl 30s",
    "quicraft get greeting",
    "quicraft get greeting note today",
    "quicraft get greeting --rev 5",
    "quicraft append greeting ', world'",
    "quicraft edit config/app.toml",
    "quicraft del greeting",
    "quicraft del --prefix user/  # shows the number of keys and asks first",
    "quicraft del --prefix user/ --yes",
    "quicraft scan --prefix user/ --limit 10",
    "quicraft scan --prefix user/ --from user/bob --limit 10  # a later page",
    "quicraft scan --from a --to n --keys-only",
    "quicraft scan --prefix user/ --count",
    "quicraft scan tenants/ --depth 1  # one row per folder",
    "quicraft scan --sort revision --reverse --limit 10  # most recently modified keys",
    "quicraft watch greeting",
    "quicraft watch --prefix user/ --rev 1 --prev",
    "quicraft watch app.toml -- ./reload.sh  # receives the value on standard input",
    "quicraft watch --prefix db/ --present --per-revision -- ./reload.sh",
    "quicraft txn < order.txt",
    "quicraft txn order.txt --dry-run",
    "quicraft apply config --prefix app/ --prune  # shows a diff and asks first",
    "quicraft apply config --prefix app/ --prune --dry-run  # exit code 1 if anything differs",
    "quicraft apply --at 10m --prefix app/ --prune  # roll back",
    "quicraft apply staging.jsonl --from-prefix staging/ --prefix production/ --yes",
    "quicraft lease grant 30s",
    "quicraft lease keep 694d7ebf2f1c0e05",
    "quicraft lease show 694d7ebf2f1c0e05 --keys",
    "quicraft lease list",
    "quicraft lease revoke 694d7ebf2f1c0e05",
    "quicraft lock backup -- ./backup.sh",
    "quicraft lock backup --now --ttl 1m -- ./backup.sh  # exit code 8 if the lock is held",
    "quicraft lock backup --wait 5m --quiet -- ./backup.sh  # in a crontab",
    "quicraft register services/web/a 10.0.0.1:8080 -- ./serve",
    "quicraft register services/web/a 10.0.0.1:8080 --check ./is-ready -- ./serve",
    "quicraft elect mail 10.0.0.1:25 -- ./serve-mail",
    "quicraft elect mail --observe",
    "quicraft migrate check -- --data-dir /var/lib/etcd  # with all of etcd's flags",
    "quicraft migrate from-etcd http://10.0.0.1:2379,http://10.0.0.2:2379  # copy and follow",
    "quicraft migrate from-etcd https://10.0.0.1:2379 --cacert ca.crt --cert c.crt --key c.key",
    "quicraft migrate from-etcd http://10.0.0.1:2379 --cutover",
    "quicraft migrate status",
    "quicraft migrate detach --yes  # only if etcd is lost",
    "quicraft migrate to-etcd /var/lib/etcd  # on each stopped member",
    "quicraft compact 1000",
    "quicraft history user/1  # who changed or deleted the key, and when",
    "quicraft history --prefix user/ --limit 20 -o json",
    "quicraft undelete --prefix user/ --at 10m  # as of 10 minutes ago; asks first",
    "quicraft undelete --prefix user/ --at 2026-01-31T12:00:00Z --yes",
    "quicraft status",
    "quicraft status --watch",
    "quicraft top",
    "quicraft top /registry/pods/ --once --interval 5s",
    "quicraft du",
    "quicraft du user/ --limit 5",
    "quicraft health",
    "quicraft health --local --endpoints 127.0.0.1:7001 --name n1  # in the node's container",
    "quicraft ui",
    "quicraft ui --open",
    "quicraft member list",
    "quicraft member add n4 --peer 10.0.0.4:7101",
    "quicraft member promote n4",
    "quicraft member remove n2 --name operator",
    "quicraft token node",
    "quicraft token client app --role readonly",
    "quicraft token client billing --prefix billing/ --read-prefix shared/",
    "quicraft client list",
    "quicraft client grant billing --prefix invoices/",
    "quicraft client deny billing --prefix invoices/2020/",
    "quicraft client reset billing",
    "quicraft token list",
    "quicraft token revoke 5f1c0e05694d7ebf",
    "quicraft login 10.0.0.1:7001 --token qcc_1f0c",
    "quicraft login 10.0.0.1:7001 --token-file token.txt --context staging",
    "quicraft context list",
    "quicraft context use staging",
    "quicraft context unset",
    "quicraft context add production --certs /srv/production/certs",
    "quicraft context add legacy --endpoints https://10.0.0.1:2379 --cacert ca.crt --user root",
    "quicraft context set staging --endpoints 10.0.1.4:7001",
    "quicraft context rename staging testing",
    "quicraft context remove staging",
    "quicraft transfer n2",
    "quicraft ca status",
    "quicraft ca add",
    "quicraft ca use",
    "quicraft ca drop",
    "quicraft audit --since 1h",
    "quicraft audit --client billing -o json",
    "quicraft log-level n1 debug --for 5m",
    "quicraft log-level n1 server=trace",
    "quicraft debug n1 --file n1.tar.gz",
    "quicraft export keys.jsonl",
    "quicraft export --prefix user/ | gzip > users.jsonl.gz",
    "quicraft export --prefix app/ --dir /etc/app --watch -- systemctl reload app",
    "quicraft import keys.jsonl",
    "quicraft bench put --clients 256 --conns 16",
    "quicraft bench mixed --read-ratio 0.9 --duration 30s",
    "quicraft bench lease --clients 100000 --rate 10000 --warmup 10s  # renews each every 10 s",
    "quicraft shell",
    "quicraft shell < script.txt",
    "quicraft shell --stop < script.txt  # stop at the first failure",
    "quicraft log dump data/n1",
    "quicraft log verify data/n1",
    "quicraft log salvage data/n1  # dry run: reports what would be lost",
    "quicraft backup enable s3://bucket/prod",
    "quicraft backup enable /mnt/backups --every 15m --keep-daily 30",
    "quicraft backup status",
    "quicraft backup list",
    "quicraft backup now",
    "quicraft backup now --to /mnt/backups  # one backup, without a schedule",
    "quicraft backup verify s3://bucket/prod  # needs no running cluster",
    "quicraft backup disable",
    "quicraft snapshot save cluster.snap",
    "quicraft snapshot inspect cluster.snap",
    "quicraft snapshot restore cluster.snap",
    "quicraft snapshot convert cluster.snap etcd.db  # for `etcdutl snapshot restore`",
    "quicraft manual scan",
    "quicraft manual backup.md",
    "quicraft manual --search fsync",
    "quicraft completion bash > ~/.local/share/bash-completion/completions/quicraft",
    "quicraft man /usr/local/share/man/man1",
    "quicraft version",
];

/// Adds the examples to the help of every subcommand in `definition`.
pub(crate) fn add_to(definition: clap::Command) -> clap::Command {
    let name = definition.get_name().to_owned();
    add(definition, &name)
}

fn add(command: clap::Command, path: &str) -> clap::Command {
    command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        let lines: Vec<_> = EXAMPLES.iter().filter(|line| invokes(line, &path)).copied().collect();
        add(subcommand, &path).after_help(format!("Examples:\n  {}", lines.join("\n  ")))
    })
}

/// Whether the example `line` invokes the command `path`, such as `quicraft cert node`.
fn invokes(line: &str, path: &str) -> bool {
    let rest = line.split_once(path).map(|(_, rest)| rest);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// Returns the arguments of each example, without the surrounding pipes and redirections.
#[cfg(test)]
pub(crate) fn words() -> impl Iterator<Item = Vec<std::ffi::OsString>> {
    EXAMPLES.iter().map(|line| {
        let line = &line[line.find("quicraft").expect("a help example must invoke quicraft")..];
        let line = line.split(['<', '>', '|']).next().unwrap_or(line);
        super::shell_words::split(line.as_bytes()).expect("invalid quoting in a help example")
    })
}
