//! Opens user-specified output files.
//!
//! A new file appears only when it is complete ([`NewFile`]) and is readable only by its owner. An
//! existing file is replaced only on request, or if it is empty. For a symbolic link, the file it
//! points to is replaced, not the link. Devices and pipes are written in place.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::failure::{Failure, Result};
use super::output::print_line;
use super::stderr::eprint_line;
use super::writer::Writer;
use crate::disk::{NewFile, PacedWriter, resolve_links, write_new};

/// The destination of a command's output: a file, a device, a pipe or standard output.
#[derive(Debug)]
pub(crate) struct Target {
    /// The path as given by the user.
    name: PathBuf,
    dest: Destination,
}

#[derive(Debug)]
enum Destination {
    Stdout,
    /// A device, pipe or already open file, which is written in place.
    Existing,
    New(NewFile),
}

impl Target {
    /// Resolves `name` and checks that it can be written. Call this before doing any other work.
    /// Fails if the file exists and has data, unless `overwrite` is set.
    pub(crate) fn open(name: &Path, overwrite: bool) -> Result<Target> {
        let target = |dest| Ok(Target { name: name.to_owned(), dest });
        let shown = name.display();
        if is_stdout(name) {
            return target(Destination::Stdout);
        }
        let metadata = match fs::metadata(name) {
            Ok(metadata) => Some(metadata),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(cannot_write(name, &error)),
        };
        // `mktemp` creates the file whose name it prints.
        let overwrite =
            overwrite || metadata.as_ref().is_some_and(|it| it.is_file() && it.len() == 0);
        let file_type = metadata.map(|metadata| metadata.file_type());
        let is_dir = file_type.is_some_and(|file_type| file_type.is_dir());
        if is_dir || name.as_os_str().as_bytes().ends_with(b"/") {
            return Err(Failure::usage(format!("{shown} is a directory: specify a file name")));
        }
        let Some(at) = resolve_links(name) else { return target(Destination::Existing) };
        let is_special = file_type.is_some_and(|file_type| !file_type.is_file());
        // A block device holds data like a regular file, so it also requires `overwrite`.
        let holds_data =
            file_type.is_some_and(|file_type| file_type.is_file() || file_type.is_block_device());
        if holds_data && !overwrite {
            return Err(exists(name));
        }
        if is_special {
            return target(Destination::Existing);
        }
        let new =
            NewFile::create(at, 0o600, overwrite).map_err(|error| cannot_write(name, &error))?;
        target(Destination::New(new))
    }

    /// Whether the destination is standard output, in which case nothing else may be printed there.
    pub(crate) fn is_stdout(&self) -> bool {
        matches!(self.dest, Destination::Stdout)
    }

    /// Returns a streaming writer. A new file becomes visible only with [`Target::publish`].
    pub(crate) fn writer(&self) -> io::Result<Writer> {
        match &self.dest {
            Destination::Stdout => Writer::start(|| Ok(io::stdout())),
            Destination::Existing => {
                let name = self.name.clone();
                Writer::start(move || open_existing(&name))
            }
            Destination::New(new) => {
                let file = new.file().try_clone()?;
                Writer::start(move || Ok(PacedWriter::new(file)))
            }
        }
    }

    /// Adds the file name to a write error. Other failures are returned unchanged.
    pub(crate) fn failure(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Output(error) if !self.is_stdout() => cannot_write(&self.name, &error),
            other => other,
        }
    }

    /// Returns a staging file for data that must be complete before any of it reaches the
    /// destination: the unpublished new file itself, or an unnamed temporary file. Pass it to
    /// [`Target::publish_staged`] when it is complete.
    pub(crate) fn staging_file(&self) -> Result<File> {
        match &self.dest {
            Destination::New(new) => new.file().try_clone(),
            Destination::Stdout | Destination::Existing => tempfile::tempfile(),
        }
        .map_err(|error| self.staging_failure(Failure::Output(error)))
    }

    /// A path on the file system of the staging file.
    pub(crate) fn staging_path(&self) -> PathBuf {
        match &self.dest {
            Destination::New(_) => self.name.clone(),
            Destination::Stdout | Destination::Existing => std::env::temp_dir(),
        }
    }

    /// Adds the staging file's location to a write error.
    pub(crate) fn staging_failure(&self, failure: Failure) -> Failure {
        match (&self.dest, failure) {
            (Destination::Stdout | Destination::Existing, Failure::Output(error)) => {
                let dir = std::env::temp_dir();
                Failure::usage(format!(
                    "cannot write a temporary file in {}: {error}; set TMPDIR to use another \
                     directory",
                    dir.display()
                ))
            }
            (_, failure) => self.failure(failure),
        }
    }

    /// Moves or copies the completed staging file to the destination, then prints the summary
    /// `about` on standard output, or on standard error if the data itself went to standard output.
    pub(crate) fn publish_staged(self, staged: File, about: &str) -> Result {
        let is_stdout = self.is_stdout();
        self.copy_staged(staged)?;
        if is_stdout {
            eprint_line(about);
            return Ok(());
        }
        print_line(about).map_err(Failure::after_change)
    }

    fn copy_staged(self, mut staged: File) -> Result {
        let copied = match &self.dest {
            Destination::New(_) => return self.publish(),
            Destination::Stdout => copy(&mut staged, &mut io::stdout().lock()),
            Destination::Existing => {
                open_existing(&self.name).and_then(|mut dest| copy(&mut staged, &mut dest))
            }
        };
        // Even a broken pipe is an error here, because a truncated file is useless.
        copied.map_err(|error| cannot_write(&self.name, &error))
    }

    /// Makes a completed new file visible under its name. Fails if another process has created a
    /// file with that name in the meantime.
    pub(crate) fn publish(self) -> Result {
        let Destination::New(new) = self.dest else { return Ok(()) };
        new.publish().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => exists(&self.name),
            _ => cannot_write(&self.name, &error),
        })
    }
}

/// Atomically creates or replaces a text file.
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
        "{} already exists: use --overwrite to replace it, or choose another name",
        name.display()
    ))
}

fn cannot_write(name: &Path, error: &io::Error) -> Failure {
    let name = if is_stdout(name) { Path::new("standard output") } else { name };
    Failure::usage(format!("cannot write {}: {error}", name.display()))
}

/// Opens a device or pipe, or appends to a regular file that is already open (`/dev/fd/N`).
fn open_existing(name: &Path) -> io::Result<File> {
    let is_file = fs::metadata(name)?.is_file();
    OpenOptions::new().write(true).append(is_file).open(name)
}

#[cfg(test)]
mod tests;
