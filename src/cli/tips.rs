//! Tips for usage errors that come from the syntax of other tools. clap only suggests similar
//! spellings, such as `txn` for `start`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Replaces clap's suggestion if there is a tip for `words`, which start with the command.
pub(super) fn add_to(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    if let Some(tip) = command_tip(&error, words).or_else(|| range_tip(&error, words)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn command_tip(error: &clap::Error, words: &[OsString]) -> Option<&'static str> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
    match (words.first()?.to_str()?, words.get(1).and_then(|word| word.to_str())) {
        ("init" | "bootstrap", _) => Some(
            "to bootstrap a cluster, use `quicraft node --init` with a node.toml and \
             certificates, or see `quicraft manual machines.md`",
        ),
        ("serve" | "server" | "start" | "run", _) => {
            Some("use `quicraft node` to run a node, or see `quicraft manual start.md`")
        }
        ("cert" | "certs", Some("generate" | "gen" | "create" | "new")) => Some(
            "create a CA with `quicraft cert init`, then issue certificates with `quicraft cert \
             node NAME --host HOST` and `quicraft cert client`",
        ),
        (
            "client" | "kv" | "key" | "keys",
            Some("put" | "set" | "get" | "scan" | "del" | "delete"),
        ) => {
            Some("`put`, `get`, `scan` and `del` are top-level commands: omit the word before them")
        }
        ("restore" | "recover", _) => Some(
            "to restore a backup, see `quicraft manual restore.md`; for deleted keys, use \
             `undelete`",
        ),
        ("join", _) => Some("to add a node, see `quicraft manual membership.md`"),
        ("config" | "check" | "validate", _) => {
            Some("to validate node.toml, use `node --check`; see `quicraft manual settings.md`")
        }
        _ => None,
    }
}

/// Points to `--from` and `--to` if a command that has those flags was given a second key.
pub(super) fn range_tip(error: &clap::Error, words: &[OsString]) -> Option<&'static str> {
    let ContextValue::String(argument) = error.get(ContextKind::InvalidArg)? else { return None };
    let is_extra_key = error.kind() == ErrorKind::UnknownArgument && !argument.starts_with('-');
    (is_extra_key && matches!(words.first()?.to_str()?, "scan" | "ls" | "undelete"))
        .then_some("for a range of keys, use `--from KEY --to KEY`")
}
