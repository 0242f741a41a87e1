//! A target in an S3 bucket, or on a compatible server.
//!
//! A small object is created with one conditional PUT, and a large one with a multipart upload.
//! Listings do not show unfinished multipart uploads, although their parts are billed, so the
//! upload's ID is stored in an object of its own. Deleting that object aborts the upload.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue};
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};
use scopeguard::ScopeGuard;
use tokio::runtime::Runtime;
use tracing::dispatcher::{Dispatch, with_default};

use super::backend::{Backend, Cursor, ObjectReader, Page, Source, TOO_LARGE};
use super::http::{Client, root_cause};
use super::listing::Lister;
use crate::backup::error::Error;
use crate::backup::location::{Location, is_plain_name, parse_endpoint};
use crate::backup::names::UPLOAD_SUFFIX;
use crate::backup::options::Options;
use crate::cpus;
use crate::lock::Mutex;
use crate::task::{self, Boxed};

#[derive(Clone)]
pub(super) struct Bucket {
    store: AmazonS3,
    /// Completes multipart uploads. Those with checksums need the SSE-C key, which `store` omits.
    completing_store: AmazonS3,
    /// Owns the pooled connections. It has no thread, and runs only during requests.
    runtime: Arc<ScopeGuard<Runtime, fn(Runtime)>>,
    location: Location,
    /// The key prefix: empty, or ending in a slash.
    prefix: String,
    put_mode: PutMode,
    names_max: usize,
    /// Whether the environment has no credentials, so that the instance's role is used.
    uses_instance_role: bool,
    /// Whether objects are encrypted with a key from the environment (SSE-C).
    has_customer_key: bool,
    cancel: Arc<AtomicBool>,
}

impl Bucket {
    pub(super) fn new(location: &Location, options: &Options) -> Result<Bucket, Error> {
        let Location::S3 { bucket, prefix, endpoint, region } = location else {
            unreachable!("a bucket has an S3 location")
        };
        let invalid = |reason| Error::Environment { url: location.to_string(), reason };
        let variable = |name: &str| {
            let found = options.env.iter().find(|(found, _)| found == name);
            found.map(|(_, value)| value.trim()).filter(|value| !value.is_empty())
        };
        check_encryption(variable(ENCRYPTION), variable(CUSTOMER_KEY)).map_err(invalid)?;
        let mut builder = from_environment(&options.env).map_err(invalid)?;
        for (key, value) in [(Key::S3Endpoint, endpoint), (Key::Region, region)] {
            if let Some(value) = value {
                builder = builder.with_config(key, value);
            }
        }
        let uses_instance_role = !has_credentials(&builder);
        let is_metadata_disabled = variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if uses_instance_role && is_metadata_disabled {
            return Err(invalid(format!("no credentials; {SET_CREDENTIALS}")));
        }
        // Some servers reject `If-None-Match`. The random names then prevent overwrites.
        let put_mode = match variable("AWS_CONDITIONAL_PUT") {
            Some("disabled") => PutMode::Overwrite,
            Some(_) | None => PutMode::Create,
        };
        // Object Lock requires a checksum on every upload, but some servers reject the header.
        let omits_checksums = variable("AWS_REQUEST_CHECKSUM_CALCULATION")
            .is_some_and(|value| value.eq_ignore_ascii_case("when_required"));
        if !omits_checksums && builder.get_config_value(&Key::Checksum).is_none() {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let retry = RetryConfig {
            backoff: BackoffConfig { max_backoff: BACKOFF_MAX, base: 3.0, ..Default::default() },
            max_retries: usize::MAX,
            retry_timeout: options.retry_timeout,
        };
        let runtime = task::start_runtime("s3", 0);
        let runtime = runtime.map_err(|error| invalid(error.to_string()))?;
        // An ordinary drop would wait for a DNS lookup that has timed out.
        let runtime = scopeguard::guard(runtime, Runtime::shutdown_background as fn(Runtime));
        let client = Client::new(options.clone(), variable("AWS_CA_BUNDLE").map(PathBuf::from));
        let builder = builder
            .with_bucket_name(bucket)
            .with_allow_http(true)
            .with_disable_bulk_delete(true)
            .with_retry(retry)
            .with_http_connector(client);
        let build = |it: AmazonS3Builder| it.build().map_err(|error| invalid(root_cause(&error)));
        let store = build(builder.clone())?;
        let completing_store = match variable(CUSTOMER_KEY) {
            Some(key) => build(builder.with_client_options(sending_customer_key(key)))?,
            None => store.clone(),
        };
        Ok(Bucket {
            store,
            completing_store,
            runtime: Arc::new(runtime),
            location: location.clone(),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
            put_mode,
            names_max: options.names_max,
            uses_instance_role,
            has_customer_key: variable(CUSTOMER_KEY).is_some(),
            cancel: Arc::clone(&options.cancel),
        })
    }

    fn path(&self, key: &str) -> Result<Path, Error> {
        let path = Path::parse(format!("{}{key}", self.prefix));
        path.map_err(|_| Error::Location("invalid object name"))
    }

    fn url(&self, key: &str) -> String {
        self.location.join(key).to_string()
    }

    /// Completes a request for `key`, unless it is cancelled. The request runs on a thread of its
    /// own, because the calling thread may already be inside a runtime.
    fn run<T: Send>(
        &self,
        op: &'static str,
        key: &str,
        request: Boxed<'_, object_store::Result<T>>,
    ) -> Result<T, Error> {
        let cancelled = async {
            while !self.cancel.load(Ordering::Relaxed) {
                tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
            }
        };
        let request = async {
            tokio::select! {
                biased;
                () = cancelled => Err(Error::Cancelled),
                result = request => result.map_err(|error| self.error(op, key, &error)),
            }
        };
        // `object_store` logs every retry, whereas the caller reports only the final error.
        let block = || with_default(&Dispatch::none(), || self.runtime.block_on(request));
        let result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("s3".to_owned());
            thread.spawn_scoped(scope, block).map(|it| it.join().expect("a request does not panic"))
        });
        result.map_err(|error| Error::Request {
            op,
            url: self.url(key),
            reason: error.to_string(),
        })?
    }

    fn error(&self, op: &'static str, key: &str, error: &object_store::Error) -> Error {
        let url = self.url(key);
        let cause = root_cause(error);
        let cause = cause.replace("Server returned non-2xx status code:", "HTTP");
        let cause = cause.trim_end_matches([':', ' ']);
        let has_any = |codes: &[&str]| codes.iter().any(|code| cause.contains(code));
        // A 404 without an error code may come from a proxy whose server is down.
        let is_absent = matches!(error, object_store::Error::NotFound { .. })
            && (op == "delete" || op == "read" && cause.contains("NoSuchKey"));
        // Servers report a wrong key like a missing permission.
        let may_be_wrong_key = op == "read"
            && (self.has_customer_key
                && has_any(&["AccessDenied", "InvalidRequest", "InvalidArgument"])
                || cause.contains("Server Side Encryption"));
        let hint = match cause {
            _ if cause.contains("NoSuchBucket") => "; create the bucket first".to_owned(),
            _ if is_absent => return Error::Missing { url },
            _ if op == "write"
                && has_any(&["Quota", "StorageFull", "HTTP 507", "cap exceeded"]) =>
            {
                return Error::Full { url, reason: cause.to_owned() };
            }
            _ if cause.contains("InvalidObjectState") => {
                "; restore the object from cold storage first".to_owned()
            }
            _ if cause.contains("x-amz-checksum-sha256") => {
                "; to omit checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required".into()
            }
            _ if cause.contains("redirect") || cause.contains("AuthorizationHeaderMalformed") => {
                "; set AWS_REGION, or append ?region=NAME to the URL".to_owned()
            }
            _ if may_be_wrong_key => return Error::WrongKey { url, reason: cause.to_owned() },
            _ if cause.contains("trusted CA") => {
                "; set AWS_CA_BUNDLE to the server's CA or self-signed certificate".to_owned()
            }
            _ if cause.contains("HTTP 501") => {
                "; if the server lacks conditional writes, set AWS_CONDITIONAL_PUT=disabled".into()
            }
            _ if op == "write" && self.has_customer_key && cause.contains("AccessDenied") => {
                "; check the bucket's policy, and that its BlockedEncryptionTypes allow SSE-C"
                    .into()
            }
            _ if self.uses_instance_role => {
                format!("; without an instance role, {SET_CREDENTIALS}")
            }
            _ if cause.contains("HTTP 403") => {
                "; check the credentials and the bucket's policy".to_owned()
            }
            _ => String::new(),
        };
        let reason = format!("{cause}{hint}");
        if op == "read" && has_any(&["AccessDenied", "InvalidObjectState", "KMS."]) {
            return Error::Unreadable { url, reason };
        }
        Error::Request { op, url, reason }
    }

    /// The size of an object. Unlike a GET, a HEAD request succeeds for an object in cold storage,
    /// and its failure has no explanation.
    fn size(&self, key: &str) -> Result<u64, Error> {
        let path = self.path(key)?;
        let first_byte = GetOptions { range: Some((0..1_u64).into()), ..GetOptions::default() };
        match self.run("read", key, self.store.get_opts(&path, first_byte)) {
            // An empty object has no valid range.
            Err(Error::Request { reason, .. }) if reason.to_lowercase().contains("range") => {
                Ok(self.run("read", key, Box::pin(self.store.head(&path)))?.size)
            }
            response => Ok(response?.meta.size),
        }
    }

    fn lister<'a>(&'a self, dir: &'a str) -> Lister<'a> {
        let slash = if dir.is_empty() { "" } else { "/" };
        Lister {
            prefix: format!("{}{dir}{slash}", self.prefix),
            url: self.url(dir),
            request: Box::new(move |prefix, options| {
                self.run("list", dir, self.store.list_paginated(Some(prefix), options))
            }),
        }
    }

    fn upload_parts(
        &self,
        key: &str,
        id: &str,
        bytes: u64,
        source: Source<'_>,
    ) -> Result<(), Error> {
        let (path, id) = (self.path(key)?, id.to_owned());
        self.put(&format!("{key}{UPLOAD_SUFFIX}"), id.clone().into())?;
        let part_bytes = PART_BYTES_MIN.max(bytes.div_ceil(PARTS_MAX - 1));
        let mut parts = Vec::new();
        loop {
            let part = source(part_bytes)?;
            if part.is_empty() {
                break;
            }
            let request = self.store.put_part(&path, &id, parts.len(), part.into());
            parts.push(self.run("write", key, request)?);
        }
        match self.run("write", key, self.completing_store.complete_multipart(&path, &id, parts)) {
            // An earlier attempt may have succeeded although its response was lost.
            Err(Error::Request { reason, .. })
                if reason.contains("NoSuchUpload") && self.size(key).is_ok() =>
            {
                Ok(())
            }
            completed => completed.map(drop),
        }
    }

    fn abort_upload(&self, key: &str, id: String) -> Result<(), Error> {
        match self.run("delete", key, self.store.abort_multipart(&self.path(key)?, &id)) {
            Err(Error::Missing { .. }) => Ok(()),
            aborted => aborted,
        }
    }

    fn delete_objects(&self, keys: &[String]) -> Result<(), Error> {
        let Some(first) = keys.first() else { return Ok(()) };
        let paths = keys.iter().map(|key| self.path(key)).collect::<Result<Vec<_>, _>>()?;
        let mut results = self.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        let request = async move {
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        };
        self.run("delete", first, Box::pin(request))
    }
}

impl Backend for Bucket {
    fn create_dir(&self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    fn put(&self, key: &str, content: Bytes) -> Result<(), Error> {
        let path = self.path(key)?;
        let request = async {
            match self.store.put_opts(&path, content.into(), self.put_mode.clone().into()).await {
                // Names are random, so an earlier attempt succeeded but its response was lost.
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        };
        self.run("write", key, Box::pin(request))
    }

    fn upload(&self, key: &str, bytes: u64, source: Source<'_>) -> Result<(), Error> {
        if bytes <= PART_BYTES_MIN / 2 {
            return self.put(key, source(PART_BYTES_MIN)?.into());
        }
        let id = self.run("write", key, self.store.create_multipart(&self.path(key)?))?;
        let uploaded = self.upload_parts(key, &id, bytes, source);
        // If the cleanup fails, pruning repeats it.
        if uploaded.is_ok() || self.abort_upload(key, id).is_ok() {
            let _ = self.delete_objects(&[format!("{key}{UPLOAD_SUFFIX}")]);
        }
        uploaded
    }

    fn get(&self, key: &str, bytes_max: u64) -> Result<Bytes, Error> {
        let path = self.path(key)?;
        let request = async { self.store.get(&path).await?.bytes().await };
        let content = self.run("read", key, Box::pin(request))?;
        if content.len() as u64 > bytes_max {
            return Err(Error::corrupt(self.url(key), TOO_LARGE));
        }
        Ok(content)
    }

    fn open(&self, key: &str) -> Result<Box<dyn ObjectReader>, Error> {
        let bytes = self.size(key)?;
        Ok(Box::new(RangeReader {
            bucket: self.clone(),
            key: key.to_owned(),
            bytes,
            threads: cpus::for_files(),
            blocks: Mutex::default(),
        }))
    }

    fn list(&self, dir: &str, cursor: &Cursor) -> Result<Page, Error> {
        self.lister(dir).objects(cursor, self.names_max)
    }

    fn list_dirs(&self) -> Result<Vec<String>, Error> {
        self.lister("").dirs()
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        for record in keys {
            let Some(key) = record.strip_suffix(UPLOAD_SUFFIX) else { continue };
            match self.get(record, UPLOAD_ID_BYTES_MAX) {
                Ok(id) if id.is_empty() => {}
                Ok(id) => self.abort_upload(key, String::from_utf8_lossy(&id).into_owned())?,
                Err(error) if error.is_lost() => {}
                Err(error) => return Err(error),
            }
        }
        self.delete_objects(keys)
    }
}

/// Reads an object in ranges. The store reads a snapshot sequentially on each of several threads,
/// so one block of read-ahead is kept per thread.
struct RangeReader {
    bucket: Bucket,
    key: String,
    bytes: u64,
    threads: usize,
    /// The unread remainders of the latest responses, by offset, least recently used first.
    blocks: Mutex<VecDeque<(u64, Bytes)>>,
}

impl RangeReader {
    /// Returns at least one byte, starting at `offset`.
    fn block_at(&self, offset: u64) -> io::Result<Bytes> {
        let mut blocks = self.blocks.lock();
        let contains =
            |(at, block): &(u64, Bytes)| (*at..at + block.len() as u64).contains(&offset);
        let position = blocks.iter().position(contains);
        if let Some((at, block)) = position.and_then(|position| blocks.remove(position)) {
            return Ok(block.slice((offset - at) as usize..));
        }
        if blocks.len() >= self.threads {
            blocks.pop_front();
        }
        drop(blocks);
        let block_bytes = (READ_AHEAD_BYTES / self.threads as u64).clamp(1 << 20, 4 << 20);
        let range = offset..self.bytes.min(offset + block_bytes);
        let Bucket { store, .. } = &self.bucket;
        let block = self.bucket.path(&self.key).and_then(|path| {
            self.bucket.run("read", &self.key, Box::pin(store.get_range(&path, range)))
        });
        match block {
            Ok(block) if block.is_empty() => Err(io::Error::other("the response is empty")),
            Ok(block) => Ok(block),
            Err(Error::Missing { .. }) => Err(io::ErrorKind::NotFound.into()),
            Err(Error::Request { reason, .. }) => Err(io::Error::other(reason)),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

impl ObjectReader for RangeReader {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        if offset + buffer.len() as u64 > self.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        while !buffer.is_empty() {
            let mut block = self.block_at(offset)?;
            let used = block.split_to(block.len().min(buffer.len()));
            buffer[..used.len()].copy_from_slice(&used);
            buffer = &mut buffer[used.len()..];
            offset += used.len() as u64;
            if !block.is_empty() {
                self.blocks.lock().push_back((offset, block));
            }
        }
        Ok(())
    }
}

/// Applies the `AWS_*` variables, which are validated first because `object_store` panics on values
/// that cannot be part of a request. An error names the variable, but not its value.
fn from_environment(env: &[(String, String)]) -> Result<AmazonS3Builder, String> {
    let mut builder = AmazonS3Builder::new();
    for (name, value) in env {
        let key = match name.as_str() {
            "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Ok(Key::MetadataEndpoint),
            name => name.to_ascii_lowercase().parse(),
        };
        let value = value.trim();
        let Some(key) = key.ok().filter(|_| !value.is_empty()) else { continue };
        let value = match key {
            Key::Endpoint
            | Key::S3Endpoint
            | Key::MetadataEndpoint
            | Key::StsEndpoint
            | Key::ContainerCredentialsFullUri => parse_endpoint(value),
            Key::Region | Key::DefaultRegion => is_plain_name(value).then(|| value.to_owned()),
            Key::AccessKeyId | Key::SecretAccessKey | Key::Token => {
                value.chars().all(|c| matches!(c, ' '..='~')).then(|| value.to_owned())
            }
            _ => Some(value.to_owned()),
        };
        let value = value.ok_or_else(|| format!("the environment variable {name} is invalid"))?;
        builder = builder.with_config(key, value);
    }
    Ok(builder)
}

/// Validates the encryption variables. `object_store` would ignore a key without `sse-c`, and
/// upload unencrypted backups.
fn check_encryption(mode: Option<&str>, key: Option<&str>) -> Result<(), String> {
    let is_valid = |key| BASE64_STANDARD.decode(key).is_ok_and(|bytes| bytes.len() == 32);
    match (mode, key) {
        (None | Some("AES256" | "aws:kms" | "aws:kms:dsse"), None) => Ok(()),
        (Some("sse-c"), Some(key)) if is_valid(key) => Ok(()),
        (Some("sse-c"), _) => Err(format!(
            "{CUSTOMER_KEY} must be 32 bytes in base64, as printed by `openssl rand -base64 32`"
        )),
        (_, Some(_)) => Err(format!("{CUSTOMER_KEY} requires {ENCRYPTION}=sse-c")),
        (_, None) => Err(format!("{ENCRYPTION} must be AES256, sse-c, aws:kms or aws:kms:dsse")),
    }
}

/// The options of a client that sends a valid SSE-C key with every request.
fn sending_customer_key(key: &str) -> ClientOptions {
    let decoded = BASE64_STANDARD.decode(key).expect("the key was validated");
    let digest = BASE64_STANDARD.encode(Md5::digest(decoded));
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", key),
        ("x-amz-server-side-encryption-customer-key-md5", &digest),
    ] {
        let mut value = HeaderValue::from_str(value).expect("base64 is valid in a header");
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    ClientOptions::new().with_allow_http(true).with_default_headers(headers)
}

/// Whether the environment provides keys, a web identity or a container's role.
fn has_credentials(builder: &AmazonS3Builder) -> bool {
    let has = |key| builder.get_config_value(&key).is_some();
    has(Key::AccessKeyId)
        || has(Key::SecretAccessKey)
        || has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
        || has(Key::ContainerCredentialsRelativeUri)
        || has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile)
}

const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";
const SET_CREDENTIALS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment";
const BACKOFF_MAX: Duration = Duration::from_secs(3);
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// S3's limits on a multipart upload.
const PART_BYTES_MIN: u64 = 5 << 20;
const PARTS_MAX: u64 = 10_000;
const UPLOAD_ID_BYTES_MAX: u64 = 4096;
/// The read-ahead of one object across all threads.
const READ_AHEAD_BYTES: u64 = 8 << 20;
