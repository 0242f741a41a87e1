//! Input and output shared by all commands: flags, files, formatting, signals and child processes.

pub(super) mod choice;
pub(super) mod command;
pub(super) mod confirm;
pub(super) mod contexts;
pub(super) mod environment;
mod etcd_flags;
pub(super) mod examples;
mod explicit;
pub(super) mod failure;
pub(super) mod flag_help;
pub(super) mod flags;
mod leased;
pub(super) mod man;
pub(super) mod manual;
mod node_flags;
mod outage;
mod output;
pub(super) mod overview;
pub(crate) mod parent;
pub(super) mod permissions;
mod progress;
pub(super) mod shell_words;
mod signals;
pub(super) mod source;
pub(super) mod start_errors;
pub(super) mod stderr;
mod table;
mod target;
mod tasks;
mod timestamp;
pub(super) mod usage_error;
mod value;
mod writer;

pub(super) use self::command::{ChildCommand, Forwarder};
pub(super) use self::etcd_flags::EtcdFlags;
pub(super) use self::explicit::{Explicit, ExplicitParser};
pub(super) use self::failure::{Exit, Failure, Result, one_line};
pub(super) use self::flags::ClientFlags;
pub(super) use self::leased::Leased;
pub(super) use self::node_flags::NodeFlags;
pub(super) use self::outage::OutageWait;
pub(super) use self::output::{
    Format, JsonBytes, Output, bytes_of, counted, human_bytes, json_bytes, json_value, keys,
    print_bytes, print_line, print_update, push_field, terminal_document, terminal_text,
};
pub(super) use self::progress::{retry_warnings, with_progress};
pub(super) use self::signals::{
    SIGNAL_DEBOUNCE, Signals, block_stop_signals, reraise, stop_code, terminate_by, with_signal,
};
pub(super) use self::stderr::eprint_line;
pub(super) use self::table::{Column, table, terminal_width, wrap};
pub(super) use self::target::{Target, write_text};
pub(super) use self::tasks::{next_result, runtime};
pub(super) use self::timestamp::HistoryPoint;
pub(super) use self::value::ValueSyntax;
pub(super) use self::writer::{Writer, write_rows};
