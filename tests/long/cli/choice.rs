//! Every combination of the sources of a command's cluster, with two clusters.
//!
//! Modes: native nodes with an etcd port, because a source can name either port.

use std::fs;

use harness::web::free_address;
use harness::{Bootstrap, Cluster, documents, test_size};

const NAMES: [&str; 2] = ["a", "b"];

/// For each source, the cluster that it names, if any.
#[derive(Clone, Copy, Debug)]
struct Sources {
    flag: Option<usize>,
    variable: Option<usize>,
    parent: Option<usize>,
    directory: Option<usize>,
    etcd_variable: Option<usize>,
    selection: Option<usize>,
    first_login: Option<usize>,
}

impl Sources {
    const COMBINATIONS: usize = 3_usize.pow(7);

    fn of_number(number: usize) -> Sources {
        let digits = [0, 1, 2, 3, 4, 5, 6].map(|at| (number / 3_usize.pow(at) % 3).checked_sub(1));
        let [flag, variable, parent, directory, etcd_variable, selection, first_login] = digits;
        Sources { flag, variable, parent, directory, etcd_variable, selection, first_login }
    }

    /// The rule of the manual. `None` means that the command fails.
    fn expected(self) -> Option<usize> {
        let equals = match self.parent {
            Some(_) => [self.parent, self.directory, None],
            None => [self.directory, self.etcd_variable, self.selection],
        };
        let named = Vec::from_iter(equals.into_iter().flatten());
        let agreed = match named[..] {
            [] => self.first_login,
            [first, ..] => named.iter().all(|it| *it == first).then_some(first),
        };
        self.flag.or(self.variable).or(agreed)
    }
}

/// A script that sets up the sources, and reads the key `cluster`. Flags and variables name a
/// context or a directory, depending on `uses_contexts`.
fn script(sources: Sources, uses_contexts: bool, urls: &[String]) -> String {
    let name = |source: Option<usize>| source.map(|cluster| NAMES[cluster]);
    let mut text = "cd $HOME; rm -f quicraft/current-context quicraft/first-login\n".to_owned();
    for (source, file) in
        [(sources.selection, "current-context"), (sources.first_login, "first-login")]
    {
        text.extend(name(source).map(|name| format!("echo {name} > quicraft/{file}\n")));
    }
    text.extend(name(sources.directory).map(|name| format!("cd {name}\n")));
    text.extend(sources.etcd_variable.map(|it| format!("export ETCDCTL_ENDPOINTS={}\n", urls[it])));
    text.extend(name(sources.parent).map(|it| format!("quicraft lock job -q --context {it} -- ")));

    let setting = |name: &str, context: &str, certs: &str| {
        if uses_contexts {
            format!("{context}{name} ")
        } else {
            format!("{certs}$HOME/{name}/certs ")
        }
    };
    let variable =
        name(sources.variable).map(|it| setting(it, "QUICRAFT_CONTEXT=", "QUICRAFT_CERTS="));
    let flag = name(sources.flag).map(|it| setting(it, "--context ", "--certs "));
    text + &format!(
        "env {}quicraft {}get cluster",
        variable.unwrap_or_default(),
        flag.unwrap_or_default()
    )
}

#[tokio::test]
async fn each_combination_of_sources_reaches_the_cluster_of_the_rule_or_fails() {
    let home = tempfile::tempdir().unwrap();
    let run = |script: &str| {
        let home = home.path();
        let script = format!("export HOME={0} XDG_CONFIG_HOME={0}\n{script}", home.display());
        documents::shell(home, &script).output().unwrap()
    };
    let (mut clusters, mut urls) = (Vec::new(), Vec::new());
    for name in NAMES {
        let address = free_address();
        let settings = format!("etcd_listen = '{address}'\netcd_tls = 'off'");
        let cluster = Cluster::builder().mode(Bootstrap::Tokens).settings(&settings).start().await;
        cluster.client().await.put("cluster", name).await.unwrap();
        let login = String::from_utf8(cluster.cli(&["token", "client", "ops"]).stdout).unwrap();
        fs::create_dir(home.path().join(name)).unwrap();
        let add = format!("quicraft context add {name} --certs {name}/certs");
        let added = run(&format!("{} --certs {name}/certs && {add}", login.trim()));
        assert!(added.status.success(), "{added:?}");
        urls.push(format!("http://{address}"));
        clusters.push(cluster);
    }

    for number in 0..Sources::COMBINATIONS {
        let sources = Sources::of_number(number);
        // The quick size tries a sample of the combinations in which a flag or a variable decides.
        let is_explicit = sources.flag.or(sources.variable).is_some();
        if is_explicit && number % test_size(23, 1) != 0 {
            continue;
        }
        let script = script(sources, number % 2 == 0, &urls);
        let output = run(&script);
        let found = NAMES.iter().position(|name| name.as_bytes() == output.stdout);
        let is_refused = found.is_none() && output.status.code() == Some(2);
        // An etcd URL without a CA shows no cluster, so it may be refused although it agrees.
        let is_unknown = sources.etcd_variable.is_some()
            && sources.directory.or(sources.selection).is_some()
            && !is_explicit
            && sources.parent.is_none();
        match sources.expected() {
            None => assert!(is_refused, "{script}: {output:?}"),
            Some(_) if is_unknown && is_refused => {}
            expected => assert_eq!(found, expected, "{script}: {output:?}"),
        }
    }
}
