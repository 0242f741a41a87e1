//! `quicraft cert client --prefix`: confines a client before its certificate is issued.
//!
//! # Invariants
//!
//! - No file is written until the cluster has committed the confinement.
//! - The certificate states that it is confined, so a node that has not applied the confinement
//!   denies the client every key.

use std::path::Path;
use std::time::Duration;

use clap::Args;

use crate::cli::admin::client::{Prefixes, change, describe};
use crate::cli::console::contexts::Context;
use crate::cli::console::{Failure, Result, eprint_line, runtime};
use crate::client::{Builder, Client};
use crate::config::TIMEOUT;
use crate::pki::Role;
use crate::proto::certificates::CertificateRequest;
use crate::proto::level;
use crate::proto::users::Permission;
use crate::proto::users::access::AccessChange;

/// The prefixes of a new client, and the connection with which they are granted.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Confinement")]
pub(crate) struct ConfinementArgs {
    #[command(flatten)]
    prefixes: Prefixes,
    /// Node addresses [default: from client.toml in the --certs directory, or 127.0.0.1:7001]
    #[arg(long, env = "QUICRAFT_ENDPOINTS", value_name = "HOST:PORT,…", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Name of the admin certificate in the --certs directory that grants the prefixes
    #[arg(long = "name", env = "QUICRAFT_CLIENT", value_name = "NAME")]
    admin: Option<String>,
    /// Timeout for each request, such as 500ms or 5s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    timeout: Duration,
}

impl ConfinementArgs {
    /// Grants the prefixes, and returns the auth revision for the certificate. Without prefixes, it
    /// returns `None` and needs no cluster.
    pub(super) fn confine(
        &self,
        dir: &Path,
        context: &Context,
        name: &str,
        role: Role,
    ) -> Result<Option<u64>> {
        let granted = self.prefixes.permissions()?;
        if granted.is_empty() {
            return Ok(None);
        }
        if !matches!(role, Role::ReadOnly | Role::ReadWrite) {
            let text = format!("a client with the {role} role cannot be confined: omit --role");
            return Err(Failure::usage(text));
        }

        let (ranges, revision) = runtime()?.block_on(async {
            let client = Client::open(self.builder(dir, context)).await.inspect_err(|_| {
                eprint_line("No certificate was issued, because prefixes need a running cluster.");
            })?;
            let result = grant(&client, name, granted).await;
            client.close().await;
            result
        })?;
        let ranges = if role == Role::ReadOnly { Permission::read_only(ranges) } else { ranges };
        eprint_line(format_args!("{name} is confined to: {}", describe(Some(&ranges))));
        Ok(Some(revision))
    }

    fn builder(&self, dir: &Path, context: &Context) -> Builder {
        let mut builder = Client::builder().directory(dir).timeout(self.timeout);
        if let Some(admin) = self.admin.iter().chain(&context.client).find(|it| !it.is_empty()) {
            builder = builder.name(admin);
        }
        let endpoints =
            if self.endpoints.is_empty() { &context.endpoints } else { &self.endpoints };
        let endpoints = endpoints.iter().map(|it| it.trim()).filter(|it| !it.is_empty());
        let endpoints: Vec<&str> = endpoints.collect();
        if endpoints.is_empty() { builder } else { builder.endpoints(endpoints) }
    }
}

/// Returns all ranges of the client, and an auth revision at which it is confined.
async fn grant(
    client: &Client,
    name: &str,
    granted: Vec<Permission>,
) -> Result<(Vec<Permission>, u64)> {
    if client.local_status().await?.level < level::CONFINED_CERTIFICATES {
        return Err(Failure::refused(format!(
            "--prefix needs every member to run this version: finish the upgrade, or run `quicraft \
             client grant {name} --prefix PREFIX` and then issue the certificate without prefixes"
        )));
    }
    let ranges = change(client, name, AccessChange::Grant(granted)).await?;
    let request = CertificateRequest::ConfinedAt { name: name.to_owned() };
    let revision: Option<u64> = client.query_leader(request).await?;
    ranges.zip(revision).ok_or_else(|| {
        Failure::refused(format!(
            "another administrator has ended the confinement of {name}, so no certificate was \
             issued: run the same command again"
        ))
    })
}
