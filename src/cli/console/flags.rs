//! The connection and output flags shared by all commands that connect to a cluster.
//!
//! `choice` chooses the cluster. Unless it has endpoints, they come from `<certs>/client.toml`, or
//! are the default local address. A command uses the etcd port if its flags or its context ask for
//! that, or if Quicraft is not configured but `etcdctl` is. Otherwise an `https://` URL can refer
//! to either port, so both are tried.

mod given;

use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use self::given::GivenFlags;
use super::choice::{Source, split};
use super::contexts::{Context, Contexts};
pub(crate) use super::etcd_flags::is_etcdctl_configured;
use super::etcd_flags::{EtcdFlags, variable};
use super::failure::{Failure, Result};
use super::outage::OutageWait;
use super::output::{Format, Output, terminal_text};
use super::parent::{Parent, Variables};
use super::tasks::runtime;
use super::{permissions, stderr};
use crate::client::directory::client_name;
use crate::client::{Builder, Client, Credentials, EtcdCredentials};
use crate::pki::CA_CERT_FILE;
use crate::proto::mode::Mode;
use crate::task::LocalBoxed;

/// The connection and output settings of a command, from its flags, variables and context.
#[derive(Clone, Debug)]
pub(crate) struct ClientFlags {
    source: Source,
    /// The name of the context that has selected the cluster.
    pub(crate) context: Option<String>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) certs: PathBuf,
    /// Whether `certs` is a default, and so may be unrelated to `endpoints`.
    has_default_certs: bool,
    /// The name of the certificate, unless it is the default.
    name: Option<String>,
    pub(crate) timeout: Duration,
    pub(crate) output: Format,
    etcd: EtcdFlags,
    /// Whether the command moves too little data to gain from larger datagrams.
    pub(crate) is_brief: bool,
    /// Whether a pinned client starts with the endpoint that responds first.
    pub(crate) takes_nearest: bool,
    pub(crate) outage_wait: OutageWait,
}

impl Args for ClientFlags {
    fn augment_args(command: Command) -> Command {
        GivenFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        GivenFlags::augment_args_for_update(command)
    }
}

/// Parsing selects the cluster, so that no command can use the flags without their context.
impl FromArgMatches for ClientFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClientFlags, clap::Error> {
        GivenFlags::from_arg_matches(matches)?.resolve().map_err(|failure| {
            let text = terminal_text(failure.to_string().as_bytes());
            clap::Error::raw(ErrorKind::ValueValidation, format!("{text}\n"))
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ClientFlags::from_arg_matches(matches)?;
        Ok(())
    }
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
            let connect = async || self.connect(pinned).await;
            let client = self.outage_wait.retry_until_signal(connect).await?;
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

    /// The same flags, for a command that waits for a cluster that is down.
    pub(crate) fn waiting(&self, outage_wait: OutageWait) -> ClientFlags {
        ClientFlags { outage_wait, ..self.clone() }
    }

    /// Connects to the cluster. See [`ClientFlags::with_client`] for `pinned`.
    pub(crate) fn connect(&self, pinned: bool) -> LocalBoxed<'_, Result<Client>> {
        Box::pin(async move {
            stderr::show_warnings();
            let open = async |builder: Result<Builder>| -> Result<Client> {
                let builder = match (pinned, self.takes_nearest) {
                    (false, _) => builder?,
                    (true, false) => builder?.pinned(),
                    (true, true) => builder?.nearest(),
                };
                Ok(Client::open(builder).await?)
            };
            let mut selected = pin!(open(self.builder()));
            if self.uses_etcd_port() || !self.has_scheme("https://") {
                return selected.await;
            }
            let mut etcd = pin!(async {
                let may_race = self.etcd.with_variables().may_race();
                tokio::time::sleep(if may_race { ETCD_PORT_DELAY } else { self.timeout }).await;
                // The URL may have nothing to do with a login that the command uses by default.
                if self.has_default_certs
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
        let builder = Client::builder().endpoints(self.etcd_endpoints());
        builder.timeout(self.timeout).etcd_port(credentials)
    }

    fn etcd_endpoints(&self) -> Vec<String> {
        if !self.endpoints.is_empty() {
            return self.endpoints.clone();
        }
        let list = variable("ENDPOINTS").unwrap_or_else(|| "127.0.0.1:2379".to_owned());
        split(list.split(','))
    }

    /// The environment with which a user's command reaches the same cluster from any directory.
    pub(crate) fn child_variables(&self, client: &Client) -> Result<Variables> {
        let context = if self.uses_etcd_port() {
            self.etcd.with_variables().to_context(self.etcd_endpoints())
        } else {
            let certs = std::path::absolute(&self.certs).unwrap_or_else(|_| self.certs.clone());
            Context {
                client: self.name.clone(),
                endpoints: self.endpoints.clone(),
                ..Context::of_directory(certs)
            }
        };
        let members = client.members().into_iter().map(|member| member.client_address).collect();
        let (name, has_default_certs) = (self.context.clone(), self.has_default_certs);
        Parent { name, context, has_default_certs, members }.export()
    }

    /// The flags, with their values, that give another command the connection of `client`. They
    /// include the values of variables, which may have been set for this command only, but neither
    /// a password nor `ETCDCTL_USER`, which may contain one.
    pub(crate) fn to_arguments(&self, client: &Client) -> Vec<(&'static str, Option<OsString>)> {
        let named = self.context.as_ref().and_then(|name| Contexts::find()?.load(name).ok());
        let mut own = Context::default();
        if self.uses_etcd_port() || (client.uses_etcd_port() && named.is_none()) {
            own = self.etcd.with_variables().to_context(self.etcd_endpoints());
            own.user = self.etcd.to_context(Vec::new()).user;
        }
        if !self.uses_etcd_port() {
            own.endpoints.clone_from(&self.endpoints);
            own.client.clone_from(&self.name);
            let is_implied = matches!(self.source, Source::Directory | Source::Package);
            if !is_implied && named.is_none() {
                own.certs = Some(self.certs.clone());
            }
        }

        let mut arguments = own.to_arguments();
        if let Some(named) = named {
            let implied = named.to_arguments();
            arguments.retain(|argument| !implied.contains(argument));
            arguments.insert(0, ("--context", self.context.clone().map(OsString::from)));
        }
        arguments
    }

    /// Describes the cluster for a person, as in `cluster orders-1f0c5e05 (context staging)`.
    pub(crate) async fn describe_cluster(&self, client: &Client) -> String {
        let text = match (client.cluster_name().await, &self.context) {
            (Some((name, _)), Some(context)) => format!("cluster {name} (context {context})"),
            (Some((name, address)), None) => format!("cluster {name} ({address})"),
            (None, Some(context)) => format!("context {context}"),
            (None, None) => {
                let addresses = client.members().into_iter().map(|member| member.client_address);
                format!("the cluster at {}", Vec::from_iter(addresses).join(", "))
            }
        };
        terminal_text(text.as_bytes())
    }

    /// The end of a summary that names the cluster. It is empty unless a person reads the output.
    pub(crate) async fn in_cluster(&self, client: &Client, output: &Output) -> String {
        if !output.terminal || output.is_json() {
            return String::new();
        }
        format!(" in {}", self.describe_cluster(client).await)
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
        // `--name` selects a certificate for the native port.
        self.name.is_none()
            && (self.source == Source::EtcdVariables
                || (self.source == Source::Nothing && has_scheme("https://")))
    }

    fn has_scheme(&self, scheme: &str) -> bool {
        self.endpoints.iter().any(|it| it.starts_with(scheme))
    }

    /// Fails if the command would connect through the etcd port.
    pub(crate) fn require_ca(&self) -> Result {
        if self.uses_etcd_port() { Err(needs_ca()) } else { Ok(()) }
    }

    /// The name of the certificate to use.
    pub(crate) fn name(&self) -> Result<String> {
        let name = self.name.clone().map_or_else(|| client_name::select(&self.certs), Ok);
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
            let names = Contexts::find().map(|contexts| contexts.names()).unwrap_or_default();
            return Err(Failure::usage(if self.source == Source::Nothing && !names.is_empty() {
                format!(
                    "no cluster is selected, and certs/ca.crt was not found: pass --context NAME, \
                     or run `quicraft context use NAME`. The contexts are {}",
                    names.join(", ")
                )
            } else {
                format!(
                    "{dir}/ca.crt not found: specify the cluster's certificate directory with \
                     --certs or QUICRAFT_CERTS, or its etcd port with --endpoints URL"
                )
            }));
        }
        if is_missing(&format!("{name}.crt")) {
            return Err(Failure::usage(format!(
                "{dir}/{name}.crt not found: select another client with --name, or another \
                 directory with --certs"
            )));
        }
        Ok(())
    }

    fn native_builder(&self) -> Builder {
        let mut builder =
            Client::builder().directory(&self.certs).timeout(self.timeout).with_shortcut();
        if self.is_brief {
            builder = builder.with_minimum_mtu();
        }
        if self.endpoints.is_empty() { builder } else { builder.endpoints(self.endpoints.clone()) }
    }
}

/// Whether the members were started with etcd's flags.
pub(crate) fn has_etcd_flags(client: &Client) -> bool {
    Mode::of(client.members().iter()) == Mode::EtcdFlags
}

/// The name under which the operator of the client's cluster knows a setting.
pub(crate) fn setting_name<'a>(client: &Client, key: &'a str) -> &'a str {
    Mode::of(client.members().iter()).setting(key)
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
            context: None,
            source: Source::Flag,
            has_default_certs: false,
            name: Some("alice".into()),
            timeout: Duration::from_secs(1),
            output: Format::Text,
            etcd: EtcdFlags::default(),
            is_brief: false,
            takes_nearest: false,
            outage_wait: OutageWait::none(),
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
