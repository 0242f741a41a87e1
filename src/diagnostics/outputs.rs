//! The destinations of log lines: the standard streams, and files that may be rotated.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Deserialize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf, Option<Rotation>),
}

/// The value of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The size at which a file is rotated; 0 for the default.
    #[serde(rename = "maxsize")]
    size_mib: u32,
    /// How many rotated files are kept; 0 for no limit.
    #[serde(rename = "maxbackups")]
    files: usize,
    /// How long rotated files are kept; 0 for no limit.
    #[serde(rename = "maxage")]
    age_days: u32,
}

/// Writes each line to all destinations. Each `write` call must pass one complete line.
pub(super) struct Outputs(Vec<Box<dyn Write + Send>>);

impl Outputs {
    pub(super) fn open(outputs: &[LogOutput]) -> io::Result<Outputs> {
        let open = |output: &LogOutput| -> io::Result<Box<dyn Write + Send>> {
            Ok(match output.clone() {
                LogOutput::Stderr => Box::new(io::stderr()),
                LogOutput::Stdout => Box::new(io::stdout()),
                LogOutput::File(path, None) => Box::new(append_to(&path)?),
                LogOutput::File(path, Some(rotation)) => {
                    path.parent().map_or(Ok(()), fs::create_dir_all)?;
                    Box::new(RotatingFile { file: append_to(&path)?, path, rotation })
                }
            })
        };
        outputs.iter().map(open).collect::<io::Result<_>>().map(Outputs)
    }
}

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for output in &mut self.0 {
            // A failing destination must not silence the other ones.
            let _ = output.write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.iter_mut().try_for_each(Write::flush)
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    let opened = File::options().append(true).create(true).mode(0o640).open(path);
    opened.map_err(|it| io::Error::new(it.kind(), format!("{}: {it}", path.display())))
}

struct RotatingFile {
    file: File,
    path: PathBuf,
    rotation: Rotation,
}

impl RotatingFile {
    /// Renames `NAME.log` to `NAME-TIME.log`, as etcd does, and deletes the files beyond the
    /// limits.
    fn rotate(&mut self) -> io::Result<()> {
        let path = std::path::absolute(&self.path)?;
        let prefix = format!("{}-", path.file_stem().unwrap_or_default().display());
        let suffix = path.extension().map_or_else(String::new, |it| format!(".{}", it.display()));
        let named = |time: &str| path.with_file_name(format!("{prefix}{time}{suffix}"));
        let now = SystemTime::now();
        let current = stamp(now);
        let renamed = fs::rename(&path, named(&current));
        self.file = append_to(&path)?;
        renamed?;
        let shape = |time: &str| time.replace(|c: char| c.is_ascii_digit(), "0");
        let time_of = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let time = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
            (shape(time) == shape(&current)).then(|| time.to_owned())
        };
        let entries = fs::read_dir(path.with_file_name(""))?.map_while(Result::ok);
        let mut times: Vec<_> = entries.filter_map(time_of).collect();
        times.sort();
        let Rotation { files, age_days, .. } = self.rotation;
        let oldest = stamp(now - Duration::from_secs(86_400) * age_days);
        for (newer, time) in times.iter().rev().enumerate() {
            if files > 0 && newer >= files || age_days > 0 && *time < oldest {
                fs::remove_file(named(time))?;
            }
        }
        Ok(())
    }
}

/// Formats a time like `2026-01-31T12-00-00.123`.
fn stamp(time: SystemTime) -> String {
    let text = humantime::format_rfc3339_millis(time.max(SystemTime::UNIX_EPOCH)).to_string();
    text.trim_end_matches('Z').replace(':', "-")
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let size_mib = Some(self.rotation.size_mib).filter(|size| *size > 0).unwrap_or(SIZE_MIB);
        if self.file.metadata()?.len() + line.len() as u64 > u64::from(size_mib) << 20 {
            // If the file cannot be rotated, it keeps growing, and no line is lost.
            let _ = self.rotate();
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// etcd's default for `maxsize`.
const SIZE_MIB: u32 = 100;
