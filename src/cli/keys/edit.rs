//! `quicraft edit`: opens a value in the user's editor, and saves it if the key is unchanged.
//!
//! The value is copied to a private directory, which is removed only if it holds no unsaved work.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::{env, fs};

use clap::Args;

use crate::cli::console::{
    ChildCommand, ClientFlags, Exit, Failure, Forwarder, Result, Signals, eprint_line,
    terminal_text,
};
use crate::client::{Client, Revision, Value, key};

/// The longest name of the temporary file. Editors add a suffix for their own files.
const NAME_BYTES_MAX: usize = 100;

/// Arguments of `quicraft edit`.
#[derive(Clone, Debug, Args)]
pub(crate) struct EditArgs {
    /// Key to edit
    #[arg(allow_negative_numbers = true)]
    key: OsString,
}

pub(crate) fn run(args: &EditArgs, flags: &ClientFlags) -> Result {
    let name = args.key.as_bytes();
    flags.with_client(false, async |client, output| {
        let current = client.get(name).await?;
        let old = current.as_ref().map_or(&[][..], |value| &value.bytes);
        let mut builder = tempfile::Builder::new();
        builder.prefix("quicraft-edit-").permissions(fs::Permissions::from_mode(0o700));
        let dir = builder.tempdir().map_err(Failure::io("write", &env::temp_dir()))?;
        let path = dir.path().join(file_name(name));
        fs::write(&path, old).map_err(Failure::io("write", &path))?;

        let edit = async {
            run_editor(&path).await?;
            let mut new = fs::read(&path).map_err(Failure::io("read", &path))?;
            remove_added_line_break(old, &mut new);
            if new == old {
                return Ok(None);
            }
            save(client, name, current.as_ref(), new).await.map(Some)
        };
        match edit.await {
            Ok(Some(revision)) => output.revision(revision).map_err(Failure::after_change),
            Ok(None) => {
                eprint_line("the value is unchanged, so nothing was written");
                Ok(())
            }
            Err(failure) => {
                // An editor that was killed may have left its own recovery file.
                let is_alone = fs::read_dir(dir.path()).is_ok_and(|files| files.count() == 1);
                if is_alone && fs::read(&path).is_ok_and(|content| content == old) {
                    return Err(failure);
                }
                let _kept = dir.keep();
                let text = format!("{failure}; the edit is saved in {}", path.display());
                Err(Failure::new(failure.exit(), text))
            }
        }
    })
}

/// The end of the key, so that the editor recognizes the type of the file.
fn file_name(key: &[u8]) -> &OsStr {
    let is_safe = |byte: &&u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let length = key.iter().rev().take(NAME_BYTES_MAX).take_while(is_safe).count();
    match &key[key.len() - length..] {
        b"" | b"." | b".." => OsStr::new("value"),
        name => OsStr::from_bytes(name),
    }
}

async fn run_editor(path: &Path) -> Result {
    let chosen = ["VISUAL", "EDITOR"].into_iter().filter_map(env::var_os).find(|it| !it.is_empty());
    let editor = chosen.unwrap_or_else(|| "vi".into());
    // As in Git, the variable is a shell command, and the file is its last argument. The trap keeps
    // the shell waiting if the editor survives Ctrl-C.
    let mut script = OsString::from("trap : INT QUIT; ");
    script.extend([&*editor, OsStr::new(r#" "$@""#)]);
    let words = ["/bin/sh".into(), "-c".into(), script, "sh".into(), path.into()];

    let mut forwarder = Forwarder::new(Signals::unless_ignored()?);
    let running = ChildCommand::start(&words, &[], Stdio::inherit())?;
    forwarder.wait(&running).await;
    match running.exit_code()? {
        0 => Ok(()),
        code => Err(Failure::new(
            if Forwarder::is_stopping() { Exit::INTERRUPTED } else { Exit::USAGE },
            format!("nothing was written, because {} exited with code {code}", editor.display()),
        )),
    }
}

/// Most editors end the last line, which would change a value such as an address or a password.
fn remove_added_line_break(old: &[u8], new: &mut Vec<u8>) {
    if old.last().is_some_and(|last| *last != b'\n') && new.pop_if(|it| *it == b'\n').is_some() {
        new.pop_if(|last| *last == b'\r' && !old.ends_with(b"\r"));
    }
}

async fn save(client: &Client, name: &[u8], old: Option<&Value>, new: Vec<u8>) -> Result<Revision> {
    let (key, txn) = (key(name), client.txn());
    let txn = match old {
        Some(old) => txn.when(key.has_revision(old.revision)).then(key.put(new).keep_lease()),
        None => txn.when(key.is_missing()).then(key.put(new)),
    };
    let done = txn.commit().await?;
    if done.succeeded {
        return Ok(done.revision);
    }
    let name = terminal_text(name);
    let text = format!("nothing was written, because {name} has changed during the edit");
    Err(Failure::new(Exit::CONDITION_FAILED, text))
}
