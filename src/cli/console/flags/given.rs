//! The connection and output flags as the user has given them.
//!
//! The definitions name their variables and defaults for the help, but `choice` applies them.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::{PathBufValueParser, StringValueParser};

use super::ClientFlags;
use crate::cli::console::choice::{Given, LOCAL_CERTS, Need, Source, choose};
use crate::cli::console::etcd_flags::EtcdFlags;
use crate::cli::console::explicit::{Explicit, ExplicitParser};
use crate::cli::console::failure::{Failure, Result};
use crate::cli::console::outage::OutageWait;
use crate::cli::console::output::Format;
use crate::cli::console::parent::{CERTS, CLIENT, CONTEXT, ENDPOINTS};
use crate::client::directory::client_name;
use crate::config::TIMEOUT;

/// Connection and output flags.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub(super) struct GivenFlags {
    /// Named cluster to use; `quicraft context` lists them
    #[arg(long, env = CONTEXT, value_name = "NAME")]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    context: Option<Explicit<String>>,
    /// Node addresses or etcd client URLs; one reachable node is enough [default: from client.toml
    /// in the --certs directory, or 127.0.0.1:7001]
    #[arg(long, env = ENDPOINTS, value_name = "HOST:PORT,…", value_delimiter = ',')]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    endpoints: Vec<Explicit<String>>,
    /// Directory that contains ca.crt and the client's NAME.crt and NAME.key
    #[arg(long, env = CERTS, value_name = "DIR", default_value = LOCAL_CERTS)]
    #[arg(value_parser = ExplicitParser(PathBufValueParser::new()))]
    certs: Explicit<PathBuf>,
    /// Client name; selects the certificate DIR/NAME.crt. If the default does not exist, the only
    /// certificate in DIR is used
    // The explicit ID avoids a clash with commands that have their own `name` argument.
    #[arg(id = "client_name", long = "name", env = CLIENT, value_name = "NAME")]
    #[arg(default_value = client_name::DEFAULT)]
    #[arg(value_parser = ExplicitParser(StringValueParser::new()))]
    name: Explicit<String>,
    /// Timeout for each operation, such as 500ms or 5s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = TIMEOUT)]
    timeout: Duration,
    /// Output format
    // `-w` and `--write-out` are the `etcdctl` spellings.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Text,
          short_alias = 'w', alias = "write-out", default_value_if("json", "true", "json"))]
    output: Format,
    /// Same as `-o json`
    #[arg(id = "json", long, hide = true, conflicts_with = "output")]
    json: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
}

impl GivenFlags {
    /// Chooses the cluster, and completes the flags with its settings.
    pub(super) fn resolve(self) -> Result<ClientFlags> {
        let choice = choose(&Given {
            context: self.context.and_then(|name| name.0),
            certs: self.certs.0,
            endpoints: self.endpoints.into_iter().filter_map(|it| it.0).collect(),
            client: self.name.0,
            need: if self.etcd.are_set() { Need::EtcdPort } else { Need::AnyPort },
        })?;
        let context = choice.context;

        let is_stored = choice.name.is_some()
            || (choice.source == Source::Parent && choice.endpoints_source.is_none());
        let etcd = match &context.certs {
            // The command would otherwise connect to the default URL of etcd.
            Some(certs) if self.etcd.are_set() && is_stored => {
                return Err(Failure::usage(format!(
                    "the flags of the etcd port do not apply to the certificate directory {}: add \
                     --endpoints URL",
                    certs.display()
                )));
            }
            None if choice.source != Source::EtcdVariables => self.etcd.with_context(&context),
            Some(_) | None => self.etcd,
        };

        Ok(ClientFlags {
            source: choice.source,
            context: choice.name,
            certs: context.certs.unwrap_or_else(|| LOCAL_CERTS.into()),
            endpoints: context.endpoints,
            has_default_certs: choice.has_default_certs,
            name: context.client,
            timeout: self.timeout,
            output: self.output,
            etcd,
            is_brief: false,
            takes_nearest: false,
            outage_wait: OutageWait::none(),
        })
    }
}
