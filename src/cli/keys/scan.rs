//! `quicraft scan`: lists a key range, one row per line.
//!
//! A row is `key TAB value` (escaped by `output`), only the key with `--keys-only`, or a JSON
//! object that includes the key's metadata. Long values are truncated on a terminal. With
//! `--depth`, the row of a folder has only its prefix.
//!
//! Rows are streamed as they arrive, so a scan of any size needs only a few pages of memory, and
//! the reader may pause.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, ValueEnum};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::local;
use crate::cli::console::{
    Failure, Format, JsonBytes, Output, Result, Writer, json_bytes, print_bytes, push_field,
    write_rows,
};
use crate::client::{
    Client, Consistency, Filter, Keys, ListEntry, ListRequest, Row, ScanMode, ScanRequest, Sort,
    from_key, key, prefix, prefix_end, range,
};
use crate::config::{REVISION, count};
use crate::proto::json::JsonRow;

/// The sort order selected by `--sort`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Order {
    /// By key
    #[default]
    Key,
    /// By the number of writes since the key was created
    Version,
    /// By the revision that created the key
    Created,
    /// By the revision that last modified the key
    Revision,
    /// By value
    Value,
}

impl Order {
    pub(crate) fn sort(self) -> Sort {
        match self {
            Order::Key => Sort::Key,
            Order::Version => Sort::Version,
            Order::Created => Sort::CreateRevision,
            Order::Revision => Sort::Revision,
            Order::Value => Sort::Value,
        }
    }
}

/// Flags that filter rows by revision.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FilterArgs {
    /// Only keys last modified at or after this revision
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    min_revision: Option<u64>,
    /// Only keys last modified at or before this revision
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    max_revision: Option<u64>,
    /// Only keys created at or after this revision
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    min_created: Option<u64>,
    /// Only keys created at or before this revision
    #[arg(long, value_name = "REVISION", value_parser = REVISION)]
    max_created: Option<u64>,
}

impl FilterArgs {
    pub(crate) fn filter(&self) -> Filter {
        let bounds =
            |min: Option<u64>, max: Option<u64>| (min.unwrap_or(0), max.unwrap_or(u64::MAX));
        Filter {
            revision: bounds(self.min_revision, self.max_revision),
            create_revision: bounds(self.min_created, self.max_created),
        }
    }
}

/// Arguments of `quicraft scan`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ScanArgs {
    /// Same as --prefix
    #[arg(value_name = "PREFIX", conflicts_with = "prefix")]
    pub(crate) start: Option<OsString>,
    /// Only keys that start with PREFIX; --from and --to narrow the range further
    #[arg(long, value_name = "PREFIX")]
    pub(crate) prefix: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) from: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) to: Option<OsString>,
    /// List only this many levels below PREFIX, and print one row for each folder of deeper keys.
    /// Levels are separated by /
    #[arg(long, value_name = "N", value_parser = count(1, u16::MAX), conflicts_with = "sort")]
    pub(crate) depth: Option<u16>,
    /// Maximum number of rows to print; 0 means no limit
    #[arg(long, value_name = "N", value_parser = count(0, u64::MAX))]
    pub(crate) limit: Option<u64>,
    /// Sort order; any order other than `key` reads all rows before printing the first
    #[arg(long, value_enum, value_name = "PROPERTY", default_value_t = Order::Key)]
    pub(crate) sort: Order,
    /// Reverse the sort order
    #[arg(long)]
    pub(crate) reverse: bool,
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Print keys without their values
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys or, with --depth, of rows
    #[arg(long, conflicts_with = "keys_only")]
    pub(crate) count: bool,
    /// Read from the endpoint that responds first, without a quorum; the result may be stale
    #[arg(long)]
    pub(crate) local: bool,
    /// Read at this revision; 0 means the latest
    #[arg(long, value_name = "REVISION", conflicts_with = "local", value_parser = REVISION)]
    pub(crate) rev: Option<u64>,
}

impl ScanArgs {
    fn prefix(&self) -> Vec<u8> {
        self.prefix.as_ref().or(self.start.as_ref()).cloned().unwrap_or_default().into_vec()
    }

    pub(crate) fn request(self) -> ScanRequest {
        let prefix = self.prefix();
        let ends = [prefix_end(&prefix), self.to.map(OsString::into_vec)];
        let consistency = if self.local { Consistency::Local } else { Consistency::Linearizable };
        ScanRequest {
            from: prefix.max(self.from.unwrap_or_default().into_vec()),
            to: ends.into_iter().flatten().min(),
            limit: unless_zero(self.limit).unwrap_or(u64::MAX),
            sort: self.sort.sort(),
            reverse: self.reverse,
            mode: mode(self.count, self.keys_only),
            consistency,
            node: None,
            revision: unless_zero(self.rev),
            filter: self.filter.filter(),
        }
    }
}

/// Treats a revision or a limit of 0 as not set, as etcd does.
pub(crate) fn unless_zero(number: Option<u64>) -> Option<u64> {
    number.filter(|number| *number != 0)
}

/// Returns the scan mode selected by `--count` and `--keys-only`.
pub(crate) fn mode(count: bool, keys_only: bool) -> ScanMode {
    match (count, keys_only) {
        (true, _) => ScanMode::Count,
        (false, true) => ScanMode::Keys,
        (false, false) => ScanMode::Rows,
    }
}

/// Converts a command's key arguments to a single key, a prefix or a range.
pub(crate) fn named_keys(
    one: Option<OsString>,
    start: Option<OsString>,
    from: Option<OsString>,
    to: Option<OsString>,
) -> Keys {
    let [one, start, from, to] = [one, start, from, to].map(|it| it.map(OsString::into_vec));
    match (one, start, to) {
        (Some(one), ..) => key(one).into(),
        (_, Some(start), _) => prefix(start),
        (.., Some(to)) => range(from.unwrap_or_default(), to),
        _ => from_key(from.unwrap_or_default()),
    }
}

/// Runs `quicraft scan`. Rows printed before a failure are valid.
pub(crate) async fn run(args: ScanArgs, client: &Client, output: &Output) -> Result {
    let listing = args.depth.map(|depth| ListRequest::new(args.prefix(), depth.into()));
    let request = args.request();
    let mode = request.mode;
    if request.consistency == Consistency::Local {
        local::catch_up(client).await?;
    }
    if let Some(mut listing) = listing {
        listing.scan = request;
        return list(listing, client, output).await;
    }

    let mut stream = client.scan(request).await?;
    if mode == ScanMode::Count {
        let end = stream.finish().await?;
        let json = || json!({"count": end.rows, "revision": end.revision});
        return output.line(|| end.rows.to_string(), json);
    }
    let writer = Writer::start(|| Ok(io::stdout()))?;
    write_rows(&mut stream, writer, |line, row| write_row(line, row, mode, output)).await
}

/// Prints the keys and folders of `--depth`, or their number.
async fn list(mut request: ListRequest, client: &Client, output: &Output) -> Result {
    let mode = request.scan.mode;
    if mode == ScanMode::Count {
        request.scan.mode = ScanMode::Keys;
        let mut entries = client.list(request).await?;
        let mut count = 0_u64;
        while entries.next().await?.is_some() {
            count += 1;
        }
        let json = || json!({"count": count, "revision": entries.revision()});
        return output.line(|| count.to_string(), json);
    }

    let mut entries = client.list(request).await?;
    let mut writer = Writer::start(|| Ok(io::stdout()))?;
    let mut line = Vec::new();
    let mut rows = 0;
    let listed = loop {
        line.clear();
        match entries.next().await {
            Ok(Some(ListEntry::Key(row))) => write_row(&mut line, &row, mode, output),
            Ok(Some(ListEntry::Folder(prefix))) => write_folder(&mut line, &prefix, output),
            Ok(None) => break Ok(()),
            Err(error) => break Err(Failure::Rows { rows, error }),
        }
        writer.write(&line).await?;
        rows += 1;
    };
    writer.finish().await?;
    listed
}

fn write_folder(line: &mut Vec<u8>, prefix: &[u8], output: &Output) {
    match output.format {
        Format::Json => output.push_json(line, &json!({"folder": json_bytes(prefix)})),
        Format::Text => push_field(line, prefix, output.terminal),
    }
    line.push(b'\n');
}

/// Values are truncated to this length on a terminal. Pipes and JSON get the full value.
const SHOWN_BYTES_MAX: usize = 200;

/// Prints rows on standard output and flushes it.
pub(crate) fn print_rows(rows: &[Row], output: &Output) -> Result {
    let mut lines = Vec::new();
    rows.iter().for_each(|row| write_row(&mut lines, row, ScanMode::Rows, output));
    print_bytes(&lines)
}

fn to_json(row: &Row, mode: ScanMode) -> JsonRow<'_> {
    JsonRow {
        created: row.create_revision,
        key: JsonBytes(&row.key),
        lease: row.lease,
        revision: row.revision,
        value: (mode == ScanMode::Rows).then_some(JsonBytes(&row.value)),
        version: row.version,
    }
}

/// Converts a row, with its metadata, to JSON.
pub(crate) fn json_row(row: &Row) -> Json {
    json!(to_json(row, ScanMode::Rows))
}

/// Formats a row and appends it to `line`, with a trailing newline.
pub(crate) fn write_row(line: &mut Vec<u8>, row: &Row, mode: ScanMode, output: &Output) {
    match output.format {
        Format::Json => output.push_json(line, &to_json(row, mode)),
        Format::Text => {
            push_field(line, &row.key, output.terminal);
            if mode == ScanMode::Rows {
                line.push(b'\t');
                push_value(line, &row.value, output);
            }
        }
    }
    line.push(b'\n');
}

/// Appends an escaped value to `line`, truncating long values on a terminal.
pub(crate) fn push_value(line: &mut Vec<u8>, value: &[u8], output: &Output) {
    let shown = if output.terminal { value.len().min(SHOWN_BYTES_MAX) } else { value.len() };
    push_field(line, &value[..shown], output.terminal);
    if shown < value.len() {
        line.extend_from_slice(format!("… ({} bytes)", value.len()).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::LeaseId;

    fn row() -> Row {
        Row {
            key: (&b"a\n"[..]).into(),
            value: (&b"\xff\t"[..]).into(),
            revision: 7,
            create_revision: 7,
            version: 1,
            lease: LeaseId::NONE,
        }
    }

    fn written(mode: ScanMode, format: Format) -> Vec<u8> {
        let mut line = Vec::new();
        write_row(&mut line, &row(), mode, &Output { format, terminal: false, in_shell: false });
        line
    }

    #[test]
    fn a_row_is_always_one_line() {
        assert_eq!(written(ScanMode::Rows, Format::Text), b"a\\n\t\xff\\t\n");
        assert_eq!(written(ScanMode::Keys, Format::Text), b"a\\n\n");
        let json = String::from_utf8(written(ScanMode::Rows, Format::Json)).unwrap();
        assert_eq!(
            json,
            "{\"created\":7,\"key\":\"a\\n\",\"revision\":7,\
             \"value\":{\"b64\":\"/wk=\"},\"version\":1}\n"
        );
    }

    #[test]
    fn long_values_are_truncated_only_on_a_terminal() {
        let row = Row { value: vec![b'v'; 300].into(), ..row() };
        let mut line = Vec::new();
        write_row(
            &mut line,
            &row,
            ScanMode::Rows,
            &Output { format: Format::Text, terminal: true, in_shell: false },
        );
        let text = String::from_utf8(line).unwrap();
        assert!(text.ends_with("vv… (300 bytes)\n") && text.len() < 230, "{text}");
        let mut line = Vec::new();
        write_row(
            &mut line,
            &row,
            ScanMode::Rows,
            &Output { format: Format::Text, terminal: false, in_shell: false },
        );
        assert_eq!(line.len(), 3 + 1 + 300 + 1);
    }

    #[test]
    fn a_prefix_is_a_range() {
        let args = ScanArgs { prefix: Some("g".into()), limit: Some(3), ..ScanArgs::default() };
        let request = args.request();
        assert_eq!((request.from, request.to), (b"g".to_vec(), Some(b"h".to_vec())));
        assert_eq!(request.limit, 3);
        assert_eq!(ScanArgs::default().request(), ScanRequest::default());
    }
}
