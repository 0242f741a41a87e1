//! A blocking client for programs that do not use async.
//!
//! ```no_run
//! # fn example() -> Result<(), quicraft::client::Error> {
//! use quicraft::client::blocking::Client;
//!
//! let client = Client::connect_directory("certs")?;
//! client.put("greeting", "hello")?;
//! // For all other operations, call the async client and block with `wait`.
//! client.wait(client.write("greeting").if_value("hello").put("bye"))?;
//! # Ok(())
//! # }
//! ```
//!
//! Calls block the calling thread, and panic if made from within an async runtime. Connections and
//! lease keep-alives run on a background thread.

use std::future::poll_fn;
use std::ops::Deref;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::thread;

use futures_core::Stream;
use tokio::runtime::{Builder as RuntimeBuilder, Handle};
use tokio::sync::oneshot;

use super::{
    Builder, Change, Deleted, Error, Lease, ListEntry, ListRequest, ListStream, Lock, Revision,
    Row, ScanRequest, ScanStream, Transacted, Txn, Value, Watch, WatchStream,
};

/// A blocking client. Clones share its connections. When the last clone is dropped, its locks and
/// leases are no longer kept alive.
#[derive(Clone, Debug)]
pub struct Client {
    client: super::Client,
    thread: Arc<RuntimeThread>,
}

/// The background thread that drives the runtime. The thread exits when this is dropped.
#[derive(Debug)]
struct RuntimeThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    fn start() -> Result<RuntimeThread, Error> {
        let local = |error: std::io::Error| {
            Error::Local(format!("cannot start the client's runtime: {error}"))
        };
        let runtime = RuntimeBuilder::new_current_thread().enable_all().build().map_err(local)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            let _ = runtime.block_on(stopped);
        };
        thread::Builder::new().name("quicraft-client".into()).spawn(run).map_err(local)?;
        Ok(RuntimeThread { runtime: handle, _stop: stop })
    }

    fn next_item<S: Stream + Unpin>(&self, stream: &mut S) -> Option<S::Item> {
        self.runtime.block_on(poll_fn(|context| Pin::new(&mut *stream).poll_next(context)))
    }
}

impl Client {
    /// Connects as [`Builder::connect`] does.
    ///
    /// # Errors
    /// As [`super::Client::connect`].
    pub fn connect(builder: Builder) -> Result<Client, Error> {
        let running = RuntimeThread::start()?;
        let client = running.runtime.block_on(builder.connect())?;
        Ok(Client { client, thread: Arc::new(running) })
    }

    /// Connects as `quicraft --certs DIR` does: see [`Builder::directory`].
    ///
    /// # Errors
    /// As [`super::Client::connect_directory`].
    pub fn connect_directory(dir: impl Into<PathBuf>) -> Result<Client, Error> {
        Client::connect(Builder::default().directory(dir))
    }

    /// Blocks on any call of the async client and returns its result.
    pub fn wait<F: Future>(&self, call: F) -> F::Output {
        self.thread.runtime.block_on(call)
    }

    /// Reads a key.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// let value = client.get("greeting")?.map(|value| value.bytes);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, Error> {
        self.wait(self.client.get(key))
    }

    /// Sets a key to a value.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// let revision = client.put("greeting", "hello")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::put`].
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Revision, Error> {
        self.wait(self.client.put(key, value))
    }

    /// Appends to a key's value.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// client.append("journal", "started\n")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::put`].
    pub fn append(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Revision, Error> {
        self.wait(self.client.append(key, value))
    }

    /// Deletes a key.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// let existed = client.delete("greeting")?.existed;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::put`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.wait(self.client.delete(key))
    }

    /// Reads a range of keys.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::ScanRequest;
    ///
    /// for row in client.scan(ScanRequest::prefix("user/"))? {
    ///     println!("{:?}", row?.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::scan`].
    pub fn scan(&self, request: ScanRequest) -> Result<Rows, Error> {
        let stream = self.wait(self.client.scan(request))?;
        Ok(Rows { stream, thread: Arc::clone(&self.thread) })
    }

    /// Lists a tree of keys down to a depth.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::ListRequest;
    ///
    /// for entry in client.list(ListRequest::new("tenants/", 1))? {
    ///     println!("{}", String::from_utf8_lossy(entry?.name()));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::list`].
    pub fn list(&self, request: ListRequest) -> Result<Entries, Error> {
        let stream = self.wait(self.client.list(request))?;
        Ok(Entries { stream, thread: Arc::clone(&self.thread) })
    }

    /// Starts a watch.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::prefix;
    ///
    /// for change in client.changes(client.watch(prefix("config/")))? {
    ///     println!("{:?} has changed", change?.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Watch::start`].
    pub fn changes(&self, watch: Watch) -> Result<Changes, Error> {
        let stream = self.wait(watch.start())?;
        Ok(Changes { stream, thread: Arc::clone(&self.thread) })
    }

    /// Applies a transaction.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// use quicraft::client::{Txn, key};
    ///
    /// let claim = Txn::new().when(key("owner").is_missing()).then(key("owner").put("ann"));
    /// let is_owner = client.transact(&claim)?.succeeded;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::transact`].
    pub fn transact(&self, txn: &Txn) -> Result<Transacted, Error> {
        self.wait(self.client.transact(txn))
    }

    /// Grants a lease and keeps it alive.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.lease(Duration::from_secs(10))?;
    /// client.wait(client.write("worker/1").lease(lease.id()).put("busy"))?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::lease`].
    pub fn lease(&self, ttl: std::time::Duration) -> Result<Lease, Error> {
        self.wait(self.client.lease(ttl))
    }

    /// Acquires a lock, which [does not protect](Lock#paused-processes) a process that is paused.
    ///
    /// ```no_run
    /// # use quicraft::client::{Error, blocking::Client};
    /// # fn example(client: Client) -> Result<(), Error> {
    /// let lock = client.lock("reports")?;
    /// client.wait(lock.release())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`super::Client::lock`].
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        self.wait(self.client.lock(name))
    }

    /// Closes the session and the connections.
    pub fn close(self) {
        self.wait(self.client.close());
    }
}

/// Exposes the async client. Pass its futures to [`Client::wait`].
impl Deref for Client {
    type Target = super::Client;

    fn deref(&self) -> &super::Client {
        &self.client
    }
}

/// An iterator over the rows of a scan. It ends after the first error.
#[derive(Debug)]
pub struct Rows {
    stream: ScanStream,
    thread: Arc<RuntimeThread>,
}

impl Iterator for Rows {
    type Item = Result<Row, Error>;

    fn next(&mut self) -> Option<Result<Row, Error>> {
        self.thread.next_item(&mut self.stream)
    }
}

/// An iterator over the entries of a listing. It ends after the first error.
#[derive(Debug)]
pub struct Entries {
    stream: ListStream,
    thread: Arc<RuntimeThread>,
}

impl Iterator for Entries {
    type Item = Result<ListEntry, Error>;

    fn next(&mut self) -> Option<Result<ListEntry, Error>> {
        self.thread.next_item(&mut self.stream)
    }
}

/// An iterator over the changes of a watch. It ends after any error but [`Error::Compacted`].
#[derive(Debug)]
pub struct Changes {
    stream: WatchStream,
    thread: Arc<RuntimeThread>,
}

impl Iterator for Changes {
    type Item = Result<Change, Error>;

    fn next(&mut self) -> Option<Result<Change, Error>> {
        self.thread.next_item(&mut self.stream)
    }
}
