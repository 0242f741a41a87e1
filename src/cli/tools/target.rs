//! Opens files that a user names as output.
//!
//! **Always:** a new file appears when it is complete ([`NewFile`]), and only its owner can read
//! it. An existing file is replaced only on request. Behind a symbolic link, the file is replaced
//! and not the link. Devices and pipes are written in place.
//!
//! **Left out:** writing without a thread waiting (`writer`).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::failure::{Failure, Result};
use super::output::print_line;
use super::stderr::say;
use super::writer::Writer;
use crate::disk::{NewFile, Steady, behind_links, write_new};

/// The place of a command's output.
#[derive(Debug)]
pub(crate) struct Target {
    /// The name that the user gave.
    name: PathBuf,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Stdout,
    /// It exists, and is written in place.
    Existing,
    New(NewFile),
}

impl Target {
    /// Finds out what `name` is, and checks that it can be written. Must be called before any other
    /// work.
    ///
    /// # Errors
    /// [`Failure`] for a file that exists, unless `overwrite` is set, and for one that cannot be
    /// made.
    pub(crate) fn open(name: &Path, overwrite: bool) -> Result<Target> {
        let target = |place| Ok(Target { name: name.to_owned(), place });
        let shown = name.display();
        if is_stdout(name) {
            return target(Place::Stdout);
        }
        let about = match fs::metadata(name) {
            Ok(about) => Some(about.file_type()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(cannot_write(name, &error)),
        };
        let is_dir = about.is_some_and(|about| about.is_dir());
        if is_dir || name.as_os_str().as_bytes().ends_with(b"/") {
            return Err(Failure::usage(format!("{shown} is a directory: name a file in it")));
        }
        let Some(at) = behind_links(name) else { return target(Place::Existing) };
        let is_special = about.is_some_and(|about| !about.is_file());
        // A disk is a device that keeps its content.
        let keeps = about.is_some_and(|about| about.is_file() || about.is_block_device());
        if keeps && !overwrite {
            return Err(exists(name));
        }
        if is_special {
            return target(Place::Existing);
        }
        let new =
            NewFile::create(at, 0o600, overwrite).map_err(|error| cannot_write(name, &error))?;
        target(Place::New(new))
    }

    /// Whether this is standard output. No other output may be written there then.
    pub(crate) fn is_stdout(&self) -> bool {
        matches!(self.place, Place::Stdout)
    }

    /// Begins to write. A new file appears with [`Target::publish`].
    ///
    /// # Errors
    /// Errors of the system.
    pub(crate) fn writer(&self) -> io::Result<Writer> {
        match &self.place {
            Place::Stdout => Writer::start(|| Ok(io::stdout())),
            Place::Existing => {
                let name = self.name.clone();
                Writer::start(move || open_existing(&name))
            }
            Place::New(new) => {
                let file = new.file().try_clone()?;
                Writer::start(move || Ok(Steady::new(file)))
            }
        }
    }

    /// The failure of this target for an error of its writer.
    pub(crate) fn failure(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Output(error) if !self.is_stdout() => cannot_write(&self.name, &error),
            other => other,
        }
    }

    /// A file for data that must be complete before any of it reaches the target. It is the new
    /// file itself, or one without a name in the directory for temporary files.
    /// [`Target::publish_whole`] takes it.
    ///
    /// # Errors
    /// [`Failure`] if it cannot be made.
    pub(crate) fn whole(&self) -> Result<File> {
        match &self.place {
            Place::New(new) => new.file().try_clone(),
            Place::Stdout | Place::Existing => tempfile::tempfile(),
        }
        .map_err(|error| self.whole_failure(Failure::Output(error)))
    }

    /// The failure for an error of that file.
    pub(crate) fn whole_failure(&self, failure: Failure) -> Failure {
        match (&self.place, failure) {
            (Place::Stdout | Place::Existing, Failure::Output(error)) => {
                let dir = std::env::temp_dir();
                Failure::usage(format!(
                    "cannot write a temporary file in {}: {error}; TMPDIR names another directory",
                    dir.display()
                ))
            }
            (_, failure) => self.failure(failure),
        }
    }

    /// Copies the file of [`Target::whole`] to its place, and prints `about`. If the file went to
    /// standard output, that is for people on standard error.
    ///
    /// # Errors
    /// As [`Target::publish`], or if the output fails after that.
    pub(crate) fn publish_whole(self, whole: File, about: &str) -> Result {
        let is_stdout = self.is_stdout();
        self.copy_whole(whole)?;
        if is_stdout {
            say(about);
            return Ok(());
        }
        print_line(about).map_err(Failure::after_change)
    }

    fn copy_whole(self, mut whole: File) -> Result {
        let copied = match &self.place {
            Place::New(_) => return self.publish(),
            Place::Stdout => copy(&mut whole, &mut io::stdout().lock()),
            Place::Existing => {
                open_existing(&self.name).and_then(|mut place| copy(&mut whole, &mut place))
            }
        };
        // An error even if the reader is gone, because half a file is useless.
        copied.map_err(|error| cannot_write(&self.name, &error))
    }

    /// Gives a new, complete file its name.
    ///
    /// # Errors
    /// [`Failure`] if the disk refuses it, or if another file has taken the name.
    pub(crate) fn publish(self) -> Result {
        let Place::New(new) = self.place else { return Ok(()) };
        new.publish().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(&self.name),
            _ => cannot_write(&self.name, &error),
        })
    }
}

/// Writes a text file that appears whole or not at all. It replaces an older one.
///
/// # Errors
/// [`Failure`] if the system does not allow it.
pub(crate) fn write_text(path: &Path, text: &str) -> Result {
    write_new(path, 0o644, true, text.as_bytes()).map_err(Failure::io("write", path))
}

fn copy(from: &mut File, to: &mut impl Write) -> io::Result<()> {
    from.rewind()?;
    io::copy(from, to)?;
    to.flush()
}

fn is_stdout(name: &Path) -> bool {
    name == Path::new("-") || name == Path::new("/dev/stdout")
}

fn exists(name: &Path) -> Failure {
    Failure::usage(format!(
        "{} exists already: --overwrite replaces it, or give another name",
        name.display()
    ))
}

fn cannot_write(name: &Path, error: &io::Error) -> Failure {
    let name = if is_stdout(name) { Path::new("standard output") } else { name };
    Failure::usage(format!("cannot write {}: {error}", name.display()))
}

/// Existing plain files come here only if they are open already. Their earlier content stays.
fn open_existing(name: &Path) -> io::Result<File> {
    let is_file = fs::metadata(name)?.is_file();
    OpenOptions::new().write(true).append(is_file).open(name)
}

#[cfg(test)]
mod tests;
