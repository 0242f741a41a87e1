//! The connection and output flags shared by all commands that connect to a cluster.
//!
//! Endpoints come from the first of: `--endpoints`, `QUICRAFT_ENDPOINTS`, `<certs>/client.toml`
//! (written by `quicraft cluster`), and the default local address. A command uses the etcd port if
//! its flags ask for that, or if Quicraft is not configured but `etcdctl` is. Otherwise an
//! `https://` URL can refer to either port, so both are tried.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Once;
use std::time::Duration;

use clap::builder::StringValueParser;
use clap::{Arg, Args, Command};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

pub(crate) use super::certs::default_certs;
use super::certs::{self, LOCAL_CERTS};
pub(crate) use super::etcd_flags::is_etcdctl_configured;
use super::etcd_flags::{EtcdFlags, variable};
use super::explicit::{Explicit, ExplicitParser};
use super::failure::{Failure, Result};
use super::output::{Format, Output};
use super::tasks::runtime;
use super::{permissions, stderr};
use crate::client::directory::client_name;
use crate::client::{Builder, Client, Credentials, EtcdCredentials};
use crate::config::TIMEOUT;
use crate::pki::{CA_CERT_FILE, Certificate};
use crate::proto::mode::Mode;
use crate::task::LocalBoxed;

/// Connection and output flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub(crate) struct ClientFlags {
    /// Node addresses or etcd client URLs; one reachable node is enough [default: from client.toml
    /// in the --certs directory, or 127.0.0.1:7001]
    #[arg(long, env = "QUICRAFT_ENDPOINTS", value_name = "HOST:PORT,…", value_delimiter = ',')]
    pub(crate) endpoints: Vec<String>,
    /// Directory that contains ca.crt and the client's NAME.crt and NAME.key
    #[arg(long, env = "QUICRAFT_CERTS", value_name = "DIR", default_value = default_certs())]
    pub(crate) certs: PathBuf,
    /// Client name; selects the certificate DIR/NAME.crt. If the default does not exist, the only
    /// certificate in DIR is used
    // The explicit ID avoids a clash with commands that have their own `name` argument.
    #[arg(id = "client_name", long = "name", env = "QUICRAFT_CLIENT", value_name = "NAME")]
    #[arg(default_value = client_name::DEFAULT)]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    name: Explicit<String>,
    /// Timeout for each operation, such as 500ms or 5s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    pub(crate) timeout: Duration,
    /// Output format
    // `-w` and `--write-out` are the `etcdctl` spellings.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text,
          short_alias = 'w', alias = "write-out", default_value_if("json", "true", "json"))]
    pub(crate) output: Format,
    /// Same as `-o json`
    #[arg(id = "json", long, hide = true, conflicts_with = "output")]
    pub(crate) json: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Whether the command moves too little data to gain from larger datagrams.
    #[arg(skip)]
    pub(crate) is_brief: bool,
}

impl ClientFlags {
    /// Connects to the cluster, runs `work`, and closes the connection. If `pinned` is set, the
    /// client uses only the given endpoints and never switches to another member.
    pub(crate) fn with_client<T>(
        &self,
        pinned: bool,
        work: impl AsyncFnOnce(&Client, &Output) -> Result<T>,
    ) -> Result<T> {
        runtime()?.block_on(async {
            let client = self.connect(pinned).await?;
            let output = Output::stdout(self.output);
            let work: LocalBoxed<'_, _> = Box::pin(work(&client, &output));
            let done = match work.await {
                Ok(done) => Ok(done),
                Err(failure) => {
                    let failure = permissions::explain_denial(failure, &client).await;
                    Err(if has_etcd_flags(&client) { failure.for_etcd_flags() } else { failure })
                }
            };
            client.close().await;
            done
        })
    }

    fn connect(&self, pinned: bool) -> LocalBoxed<'_, Result<Client>> {
        Box::pin(async move {
            stderr::show_warnings();
            let open = async |builder: Result<Builder>| -> Result<Client> {
                Ok(Client::open(if pinned { builder?.pinned() } else { builder? }).await?)
            };
            let mut selected = pin!(open(self.builder()));
            if self.uses_etcd_port() || !self.has_scheme("https://") {
                return selected.await;
            }
            let mut etcd = pin!(async {
                let may_race = self.etcd.with_variables().may_race();
                tokio::time::sleep(if may_race { ETCD_PORT_DELAY } else { self.timeout }).await;
                // The URL may have nothing to do with a login that the command uses by default.
                if certs::is_login(&self.certs)
                    && !is_etcdctl_configured()
                    && let Ok(client) = open(Ok(self.etcd_builder(Default::default()))).await
                {
                    return Ok(client);
                }
                open(self.fallback_credentials().map(|it| self.etcd_builder(it))).await
            });
            let (native, etcd) = tokio::select! {
                native = &mut selected => match native {
                    Ok(client) => return Ok(client),
                    failed => (failed, etcd.await),
                },
                etcd = &mut etcd => match etcd {
                    Ok(client) => return Ok(client),
                    failed => (selected.await, failed),
                },
            };
            if let (Err(_), Err(error)) = (&native, &etcd) {
                tracing::warn!("cannot connect to the URL as an etcd port: {error}");
            }
            etcd.or(native)
        })
    }

    /// The credentials in the variables of `etcdctl`, or else those in the certificate directory.
    fn fallback_credentials(&self) -> Result<EtcdCredentials> {
        let variables = self.etcd.with_variables();
        if variables.clone().without_user().are_set() {
            return variables.credentials();
        }
        let name = self.name()?;
        let [cert, key] = ["crt", "key"].map(|it| self.certs.join(format!("{name}.{it}")));
        Ok(variables.credentials()?.ca(self.certs.join(CA_CERT_FILE)).certificate(cert, key))
    }

    /// Connects with a certificate that the client neither reloads nor renews.
    pub(crate) fn connect_with(&self, credentials: Credentials) -> LocalBoxed<'_, Result<Client>> {
        Box::pin(async move {
            self.require_ca()?;
            Ok(Client::open(self.native_builder().credentials(credentials)).await?)
        })
    }

    /// Configures a client for the port that the flags and the environment select.
    pub(crate) fn builder(&self) -> Result<Builder> {
        if !self.uses_etcd_port() {
            let name = self.name()?;
            self.check_certs(&name)?;
            return Ok(self.native_builder().name(name));
        }
        Ok(self.etcd_builder(self.etcd.with_variables().credentials()?))
    }

    fn etcd_builder(&self, credentials: EtcdCredentials) -> Builder {
        let given = self.explicit_endpoints().collect::<Vec<_>>().join(",");
        let list = Some(given).filter(|it| !it.is_empty()).or_else(|| variable("ENDPOINTS"));
        let endpoints = list.as_deref().unwrap_or("127.0.0.1:2379").split(',').map(str::trim);
        let builder = Client::builder().endpoints(endpoints.filter(|it| !it.is_empty()));
        builder.timeout(self.timeout).etcd_port(credentials)
    }

    /// The TLS options for the etcd port, if they are valid.
    pub(crate) fn etcd_tls(&self) -> Option<EtcdCredentials> {
        self.etcd.with_variables().without_user().credentials().ok()
    }

    /// Whether the flags and the environment select the etcd port.
    pub(crate) fn uses_etcd_port(&self) -> bool {
        let has_scheme = |scheme| self.has_scheme(scheme);
        if self.etcd.are_set() || ["http://", "unix://", "unixs://"].into_iter().any(has_scheme) {
            return true;
        }
        (has_scheme("https://") || is_etcdctl_configured()) && !self.is_configured()
    }

    fn has_scheme(&self, scheme: &str) -> bool {
        self.explicit_endpoints().any(|it| it.starts_with(scheme))
    }

    /// Whether there is a configuration for the native port. The default directory may instead
    /// contain the certificates of an etcd cluster.
    fn is_configured(&self) -> bool {
        let is_ours = |der: CertificateDer<'_>| Certificate::parse(&der).is_ok();
        self.certs != Path::new(LOCAL_CERTS)
            || self.name.0.is_some()
            || CertificateDer::from_pem_file(self.certs.join(CA_CERT_FILE)).is_ok_and(is_ours)
    }

    /// Fails if the command would connect through the etcd port.
    pub(crate) fn require_ca(&self) -> Result {
        if self.uses_etcd_port() { Err(needs_ca()) } else { Ok(()) }
    }

    /// The name of the certificate to use.
    pub(crate) fn name(&self) -> Result<String> {
        let name = self.name.0.clone().map_or_else(|| client_name::select(&self.certs), Ok);
        name.map_err(|error| {
            Failure::usage(format!("{error}: select one with --name or QUICRAFT_CLIENT"))
        })
    }

    /// Checks that the CA and client certificates exist. The error must not suggest `cert init`,
    /// which would create a new CA that the cluster does not trust.
    fn check_certs(&self, name: &str) -> Result {
        let dir = self.certs.display();
        let is_missing = |file: &str| matches!(self.certs.join(file).try_exists(), Ok(false));
        if is_missing(CA_CERT_FILE) {
            let elsewhere = certs::other_places(&self.certs);
            return Err(Failure::usage(format!(
                "{dir}/ca.crt not found{elsewhere}: specify the cluster's certificate directory \
                 with --certs or QUICRAFT_CERTS, or its etcd port with --endpoints URL"
            )));
        }
        if is_missing(&format!("{name}.crt")) {
            return Err(Failure::usage(format!(
                "{dir}/{name}.crt not found: select another client with --name, or another \
                 directory with --certs"
            )));
        }
        Ok(())
    }

    /// The endpoints given on the command line or in the environment.
    fn explicit_endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints.iter().map(|one| one.trim()).filter(|one| !one.is_empty())
    }

    fn native_builder(&self) -> Builder {
        let given: Vec<String> = self.explicit_endpoints().map(str::to_owned).collect();
        if given.is_empty() && variable("ENDPOINTS").is_some() {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                stderr::eprint_line(format_args!(
                    "warning: ignoring ETCDCTL_ENDPOINTS, because the certificate directory {} \
                     selects the cluster: to use an etcd port, specify --endpoints URL",
                    self.certs.display()
                ));
            });
        }
        let mut builder =
            Client::builder().directory(&self.certs).timeout(self.timeout).with_shortcut();
        if self.is_brief {
            builder = builder.with_minimum_mtu();
        }
        if given.is_empty() { builder } else { builder.endpoints(given) }
    }
}

/// Whether the members were started with etcd's flags.
pub(crate) fn has_etcd_flags(client: &Client) -> bool {
    Mode::of(client.members().iter()) == Mode::EtcdFlags
}

/// The failure of a command that manages certificates or join tokens through the etcd port.
pub(crate) fn needs_ca() -> Failure {
    Failure::usage(
        "this command needs Quicraft's CA, so it does not work through the etcd port. A cluster \
         that was started with etcd's flags uses your own CA instead",
    )
}

/// How long a command tries only the native port at an `https://` URL.
const ETCD_PORT_DELAY: Duration = Duration::from_millis(250);

/// Adds `flags` to `command`, or to each of its subcommands. If the command already uses a flag's
/// short option, only the long option is added. A long option that describes the source of a
/// migration gets the prefix `target-`.
pub(crate) fn add_to(command: Command, flags: &Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(|command| add_to(command, flags));
    }
    let taken: Vec<char> = command.get_arguments().filter_map(Arg::get_short).collect();
    let free = |flag: &Arg| match flag.get_short() {
        Some(letter) if taken.contains(&letter) => flag.clone().short(None::<char>),
        _ => flag.clone(),
    };
    let distinct = |flag: Arg| match flag.get_long() {
        Some(long) if command.get_arguments().any(|own| own.get_long() == Some(long)) => {
            flag.clone().long(format!("target-{long}"))
        }
        _ => flag,
    };
    let flags: Vec<Arg> = flags.get_arguments().map(free).map(distinct).collect();
    command.args(flags)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_missing_certificate_error_suggests_the_right_flag() {
        let dir = tempfile::tempdir().unwrap();
        let flags = ClientFlags {
            endpoints: vec!["a:1".into()],
            certs: dir.path().into(),
            name: Explicit(Some("alice".into())),
            timeout: Duration::from_secs(1),
            output: Format::Text,
            json: false,
            etcd: EtcdFlags::default(),
            is_brief: false,
        };
        let text = flags.builder().unwrap_err().to_string();
        assert!(
            text.contains("--certs or QUICRAFT_CERTS") && !text.contains("cert init"),
            "{text}"
        );
        fs::write(dir.path().join("ca.crt"), "").unwrap();
        let text = flags.builder().unwrap_err().to_string();
        assert!(text.contains("alice.crt") && text.contains("--name"), "{text}");
        fs::write(dir.path().join("alice.crt"), "").unwrap();
        assert!(flags.builder().is_ok());
        assert_eq!(flags.name().unwrap(), "alice");
    }
}
