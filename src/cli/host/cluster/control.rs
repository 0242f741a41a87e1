//! The supervisor's control socket, used by `quicraft cluster kill` and `start`.
//!
//! A request is one line, such as `kill n2`. The response is one line that starts with `ok` or
//! `no`. The socket is in the data directory and has mode 0600, so only its owner can use it.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use rustix::fs::Mode;

use super::child::Event;
use super::show;
use crate::cli::console::{Failure, Result};

/// A Unix socket path is limited to 108 bytes on Linux and 104 elsewhere, including the final NUL.
const PATH_BYTES_MAX: usize = 103;
const REQUEST_BYTES_MAX: u64 = 256;
/// A control connection that sends no request is closed after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// The listening control socket. Dropping it removes the socket file.
pub(super) struct Control {
    listener: UnixListener,
    path: PathBuf,
}

impl Control {
    /// Binds the control socket in `data`, replacing a stale one left by a dead supervisor.
    pub(super) fn open(data: &Path) -> Result<Self> {
        let path = socket_path(data)?;
        match UnixStream::connect(&path) {
            Ok(_) => {
                return Err(Failure::refused(format!(
                    "a cluster is already running in {}: stop it first, or use another --data \
                     directory",
                    data.display()
                )));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                fs::remove_file(&path).map_err(Failure::io("remove", &path))?;
            }
            Err(error) => return Err(Failure::io("open", &path)(error)),
        }
        let before = rustix::process::umask(Mode::XUSR | Mode::RWXG | Mode::RWXO);
        let bound = UnixListener::bind(&path);
        rustix::process::umask(before);
        Ok(Self { listener: bound.map_err(Failure::io("open", &path))?, path })
    }

    /// Spawns a detached thread that turns control requests into supervisor events.
    pub(super) fn serve(&self, events: SyncSender<Event>) -> Result {
        let listener = self.listener.try_clone().map_err(Failure::io("open", &self.path))?;
        thread::spawn(move || {
            for stream in listener.incoming() {
                match stream {
                    // A start takes a while, during which other requests must be served.
                    Ok(stream) => {
                        let events = events.clone();
                        drop(thread::Builder::new().spawn(move || handle(stream, &events)));
                    }
                    Err(_) => thread::sleep(Duration::from_millis(100)), // out of file descriptors
                }
            }
        });
        Ok(())
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn handle(mut stream: UnixStream, events: &SyncSender<Event>) -> std::io::Result<()> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new((&stream).take(REQUEST_BYTES_MAX)).read_line(&mut line)?;
    let Some((verb, node)) = line.trim_end().split_once(' ') else {
        return Ok(()); // a liveness probe from another supervisor
    };
    let (reply, replied) = sync_channel(1);
    let request = Event::Request { verb: verb.to_owned(), node: node.to_owned(), reply };
    // If the supervisor's loop has exited, `reply` is dropped and the wait below fails immediately.
    let _ = events.send(request);
    match replied.recv_timeout(REPLY_TIMEOUT) {
        Ok(Ok(text)) => writeln!(stream, "ok {text}"),
        Ok(Err(text)) => writeln!(stream, "no {text}"),
        Err(RecvTimeoutError::Timeout) => {
            writeln!(stream, "no {node} is running, but is not ready yet: see its log")
        }
        Err(RecvTimeoutError::Disconnected) => writeln!(stream, "no the cluster is stopping"),
    }
}

/// Sends one request to the supervisor in `data`, and prints its response.
pub(super) fn send_request(data: &Path, verb: &str, node: &str) -> Result {
    let path = socket_path(data)?;
    let io = Failure::io("use", &path);
    let mut stream = UnixStream::connect(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => Failure::unavailable(format!(
            "no cluster is running in {}: start one with `quicraft cluster --data {}`",
            data.display(),
            show::shell_word(data)
        )),
        _ => io(error),
    })?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT + REQUEST_TIMEOUT)).map_err(&io)?;
    writeln!(stream, "{verb} {node}").map_err(&io)?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply).map_err(&io)?;
    match reply.trim_end().split_once(' ') {
        Some(("ok", text)) => {
            show::line(text);
            Ok(())
        }
        Some((_, text)) => Err(Failure::refused(text)),
        None => Err(Failure::refused("the supervisor did not respond")),
    }
}

fn socket_path(data: &Path) -> Result<PathBuf> {
    let path = data.join("cluster.sock");
    if path.as_os_str().len() > PATH_BYTES_MAX {
        return Err(Failure::usage(format!(
            "{}: the socket path is too long ({} bytes, at most {PATH_BYTES_MAX}); use a shorter \
             or relative --data directory",
            path.display(),
            path.as_os_str().len()
        )));
    }
    Ok(path)
}
