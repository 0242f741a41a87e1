//! The flags with which a command connects through the etcd port, as `etcdctl` spells them.
//!
//! Their `ETCDCTL_*` variables are read here and not by clap, because they apply only if Quicraft
//! itself is not configured.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::OnceLock;

use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::contexts::Context;
use super::failure::{Failure, Result};
use crate::client::EtcdCredentials;

/// The credentials for the etcd port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "etcd port (defaults: ETCDCTL_*)")]
pub(crate) struct EtcdFlags {
    /// CA certificate that verifies the etcd port
    #[arg(id = "port_cacert", long = "cacert", value_name = "FILE", hide_short_help = true)]
    cacert: Option<PathBuf>,
    /// Client certificate for the etcd port
    #[arg(id = "port_cert", long = "cert", value_name = "FILE", hide_short_help = true)]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(id = "port_key", long = "key", value_name = "FILE", hide_short_help = true)]
    key: Option<PathBuf>,
    /// etcd user; a missing password is prompted for
    #[arg(id = "port_user", long = "user", value_name = "NAME[:PASSWORD]", hide_short_help = true)]
    user: Option<String>,
    /// Password of the etcd user
    #[arg(
        id = "port_password",
        long = "password",
        value_name = "PASSWORD",
        hide_short_help = true
    )]
    password: Option<String>,
    /// Accept any server certificate, as for a cluster with --auto-tls
    #[arg(id = "port_insecure", long = "insecure-skip-tls-verify", hide_short_help = true)]
    skips_verification: bool,
    /// Whether a context has supplied the values, so that only the password can be a variable.
    #[arg(skip)]
    is_context: bool,
}

impl EtcdFlags {
    /// Whether any of the flags is set.
    pub(crate) fn are_set(&self) -> bool {
        *self != EtcdFlags::default()
    }

    /// Completes the flags with their variables.
    pub(super) fn with_variables(&self) -> EtcdFlags {
        let EtcdFlags { cacert, cert, key, user, password, skips_verification, is_context } =
            self.clone();
        if is_context {
            let password = password.or_else(|| password_variable(user.as_deref()?));
            return EtcdFlags { password, ..self.clone() };
        }
        let file = |name| variable(name).map(PathBuf::from);
        let skips = variable("INSECURE_SKIP_TLS_VERIFY").unwrap_or_default().to_lowercase();
        let has_password = user.as_ref().is_some_and(|user| user.contains(':'));
        EtcdFlags {
            cacert: cacert.or_else(|| file("CACERT")),
            cert: cert.or_else(|| file("CERT")),
            key: key.or_else(|| file("KEY")),
            user: user.or_else(|| variable("USER")),
            password: password.or_else(|| variable("PASSWORD").filter(|_| !has_password)),
            skips_verification: skips_verification || ["1", "t", "true"].contains(&&*skips),
            is_context,
        }
    }

    /// Completes the flags with the settings of a context for the etcd port.
    pub(crate) fn with_context(&self, context: &Context) -> EtcdFlags {
        let own = self.clone();
        EtcdFlags {
            cacert: own.cacert.or_else(|| context.cacert.clone()),
            cert: own.cert.or_else(|| context.cert.clone()),
            key: own.key.or_else(|| context.key.clone()),
            user: own.user.or_else(|| context.user.clone()),
            password: own.password,
            skips_verification: own.skips_verification || context.insecure_skip_tls_verify,
            is_context: true,
        }
    }

    /// The flags as a context that applies in any directory, without the password.
    pub(crate) fn to_context(&self, endpoints: Vec<String>) -> Context {
        let absolute = |file: &PathBuf| std::path::absolute(file).unwrap_or_else(|_| file.clone());
        let name = |user: &String| match user.split_once(':') {
            Some((name, _)) if self.password.is_none() => name.to_owned(),
            _ => user.clone(),
        };
        Context {
            endpoints,
            cacert: self.cacert.as_ref().map(absolute),
            cert: self.cert.as_ref().map(absolute),
            key: self.key.as_ref().map(absolute),
            user: self.user.as_ref().map(name),
            insecure_skip_tls_verify: self.skips_verification,
            ..Context::default()
        }
    }

    pub(crate) fn has_password(&self) -> bool {
        self.password.is_some() || self.user.as_ref().is_some_and(|user| user.contains(':'))
    }

    /// Whether a connection with these flags may compete with one to the native port: it verifies
    /// the server, and does not prompt for a password.
    pub(super) fn may_race(&self) -> bool {
        !self.skips_verification && (self.user.is_none() || self.has_password())
    }

    pub(super) fn without_user(self) -> EtcdFlags {
        EtcdFlags { user: None, password: None, ..self }
    }

    pub(super) fn credentials(self) -> Result<EtcdCredentials> {
        let mut credentials = EtcdCredentials::default();
        credentials.skips_verification = self.skips_verification;
        if let Some(ca) = self.cacert {
            credentials = credentials.ca(ca);
        }
        credentials = match (self.cert, self.key) {
            (Some(cert), Some(key)) => credentials.certificate(cert, key),
            (None, None) => credentials,
            _ => return Err(Failure::usage("--cert and --key must be specified together")),
        };
        let Some(user) = self.user else { return Ok(credentials) };
        Ok(match (self.password, user.split_once(':')) {
            (Some(password), _) => credentials.user(user, password),
            (None, Some((name, password))) => credentials.user(name, password),
            (None, None) => {
                // A command may connect several times.
                static TYPED: OnceLock<String> = OnceLock::new();
                let password = TYPED.get().cloned().map_or_else(prompt_for_password, Ok)?;
                credentials.user(user, TYPED.get_or_init(|| password).clone())
            }
        })
    }
}

/// Whether the environment has endpoints or credentials for `etcdctl`. A password alone refers to
/// no cluster, because it is also how the user of a context gets its password.
pub(crate) fn is_etcdctl_configured() -> bool {
    let variables = EtcdFlags { password: None, ..EtcdFlags::default().with_variables() };
    variable("ENDPOINTS").is_some() || variables.are_set()
}

/// The value of `ETCDCTL_<name>`, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(format!("ETCDCTL_{name}")).ok().filter(|value| !value.is_empty())
}

/// The password that the environment has for the user of a context, and not for another user.
fn password_variable(user: &str) -> Option<String> {
    match variable("USER") {
        _ if user.contains(':') => None,
        Some(other) if other != user => Some(other.strip_prefix(user)?.strip_prefix(':')?.into()),
        _ => variable("PASSWORD"),
    }
}

fn prompt_for_password() -> Result<String> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::usage("add the user's password with --password or ETCDCTL_PASSWORD"));
    }
    let read = || -> io::Result<String> {
        let original = tcgetattr(&stdin)?;
        let mut silent = original.clone();
        silent.local_modes = (silent.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(&stdin, OptionalActions::Flush, &silent)?;
        let mut line = String::new();
        let read = io::stderr().write_all(b"Password: ").and_then(|()| stdin.read_line(&mut line));
        tcsetattr(&stdin, OptionalActions::Now, &original)?;
        read.map(|_| line.trim_end_matches('\n').to_owned())
    };
    read().map_err(|error| Failure::usage(format!("cannot read the password: {error}")))
}
