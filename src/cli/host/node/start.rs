//! Records how this process was started, so that health findings can suggest a restart command.

use std::ffi::OsString;
use std::path::Path;

use crate::proto::report::Start;

/// Describes how this node was started. `is_supervised` means by `quicraft cluster`.
pub(super) fn current(is_supervised: bool) -> Start {
    let dir = std::env::current_dir().unwrap_or_default().display().to_string();
    let args = std::env::args_os().map(|arg: OsString| arg.to_string_lossy().into_owned());
    let flags: Vec<String> = args.skip_while(|arg| arg != "node").skip(1).collect();
    if is_supervised {
        Start { by: "cluster".to_owned(), words: cluster_flags(&flags), dir }
    } else if std::env::var_os("NOTIFY_SOCKET").is_some() {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Start { by: "systemd".to_owned(), words: unit(&groups).into_iter().collect(), dir }
    } else {
        Start { by: "shell".to_owned(), words: restart_flags(&flags), dir }
    }
}

/// Returns the flags that `quicraft cluster` needs to find this node's supervisor: `--data`, unless
/// it is the default.
fn cluster_flags(flags: &[String]) -> Vec<String> {
    let data = flags.iter().skip_while(|flag| *flag != "--data").nth(1);
    let data =
        data.and_then(|data| Path::new(data).parent()).filter(|data| *data != Path::new("data"));
    data.map_or_else(Vec::new, |data| vec!["--data".to_owned(), data.display().to_string()])
}

/// Extracts the systemd unit name from the contents of `/proc/self/cgroup`.
fn unit(groups: &str) -> Option<String> {
    let parts = groups.lines().flat_map(|line| line.rsplit('/'));
    parts.filter_map(|part| part.strip_suffix(".service")).map(str::to_owned).next()
}

/// Returns the flags needed for a restart, omitting those that apply only to the first start.
fn restart_flags(flags: &[String]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut flags = flags.iter();
    while let Some(flag) = flags.next() {
        match &flag[..] {
            "--join" | "--token" | "--host" => drop(flags.next()),
            "--rejoin" | "--new" => {}
            flag if ["--join=", "--token=", "--host="].iter().any(|it| flag.starts_with(it)) => {}
            flag => kept.push(flag.to_owned()),
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn a_restart_omits_the_first_start_flags() {
        for (first, later) in [
            (
                "--config /etc/x.toml --join h:7001 --log-level debug",
                "--config /etc/x.toml --log-level debug",
            ),
            ("--join=h:7001 --rejoin", ""),
            ("--new --host 10.0.0.1 --etcd-listen 0.0.0.0:2379", "--etcd-listen 0.0.0.0:2379"),
            ("--join h:7001 --token qcj_1 --host=h2", ""),
            ("--init-or-join", "--init-or-join"),
        ] {
            assert_eq!(restart_flags(&words(first)), words(later));
        }
    }

    #[test]
    fn the_supervisor_directory_and_systemd_unit_are_detected() {
        assert_eq!(cluster_flags(&words("--config a --data data/n1 --certs certs")), words(""));
        assert_eq!(cluster_flags(&words("--config a --data /b/c/n1")), words("--data /b/c"));
        assert_eq!(unit("0::/system.slice/quicraft@a.service\n").as_deref(), Some("quicraft@a"));
        assert_eq!(unit("0::/user.slice/session-1.scope\n"), None);
    }
}
