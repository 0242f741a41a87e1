//! `quicraft get`: prints the value of one key, or the rows of several keys at one revision.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStringExt;

use clap::Args;

use super::{local, scan};
use crate::cli::console::{Failure, Format, Output, Result, eprint_line, terminal_text};
use crate::client::{self, Client, Error, Revision, Row, Value};
use crate::config::REVISION;

/// Arguments of `quicraft get`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GetArgs {
    /// Keys to read
    #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
    pub(crate) keys: Vec<OsString>,
    /// Read from the endpoint that responds first, without a quorum; the result may be stale
    #[arg(long)]
    pub(crate) local: bool,
    /// Read at this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", conflicts_with = "local", value_parser = REVISION)]
    pub(crate) rev: Option<u64>,
}

pub(crate) async fn run(args: GetArgs, client: &Client, output: &Output) -> Result {
    if args.local {
        local::catch_up(client).await?;
    }
    let keys: Vec<Vec<u8>> = args.keys.into_iter().map(OsString::into_vec).collect();
    let source = Source { client, is_local: args.local };
    let values = match (scan::unless_zero(args.rev), &keys[..]) {
        (Some(revision), _) => source.read_at(&keys, revision).await?,
        (None, [key]) if args.local => vec![client.get_local(key, None).await?],
        (None, [key]) => vec![client.get(key).await?],
        (None, _) => source.read_latest(&keys).await?,
    };

    let is_one = keys.len() == 1;
    let is_complete = values.iter().all(Option::is_some);
    for (key, value) in keys.into_iter().zip(values) {
        match value {
            Some(value) if is_one && output.format == Format::Text => output.value(&value)?,
            Some(value) => scan::print_rows(&[Row::new(key, value)], output)?,
            // For a single key, the shell prints "not found" itself.
            None if is_one && (output.in_shell || !io::stderr().is_terminal()) => {}
            None => eprint_line(format_args!("not found: {}", terminal_text(&key))),
        }
    }
    if is_complete { Ok(()) } else { Err(Failure::NotFound) }
}

struct Source<'a> {
    client: &'a Client,
    is_local: bool,
}

impl Source<'_> {
    /// Reads the keys at the current revision. One transaction would limit their number and size.
    async fn read_latest(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Value>>, Error> {
        let mut attempts = 1;
        loop {
            let revision = self.txn().commit().await?.revision;
            match self.read_at(keys, revision).await {
                Err(Error::Compacted { .. }) if attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    async fn read_at(&self, keys: &[Vec<u8>], at: Revision) -> Result<Vec<Option<Value>>, Error> {
        let mut values = Vec::with_capacity(keys.len());
        for key in keys {
            values.push(if self.is_local {
                let read = self.txn().then(client::key(&**key).get().at(at)).commit().await?;
                read.rows(0).first().cloned().map(Value::from)
            } else {
                self.client.get_at(key, at).await?
            });
        }
        Ok(values)
    }

    fn txn(&self) -> client::Transaction<'_> {
        if self.is_local { self.client.txn().local(None) } else { self.client.txn() }
    }
}

/// How often a read starts again, because a cluster that keeps little history has compacted it.
const ATTEMPTS_MAX: u32 = 10;
