//! A fake S3 server on a loopback port, with one bucket in memory, that can be made to misbehave.
//!
//! It checks the access key but not the signature, and also serves the instance metadata API.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

pub const BUCKET: &str = "bucket";
pub const ACCESS_KEY: &str = "AKIAFAKEACCESSKEY";
pub const SECRET_KEY: &str = "fake/secret+key";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// Every request fails with status 500.
    ServerError,
    /// Every second request takes effect, but fails with status 500.
    Flaky,
    /// Requests are not answered until the fault is cleared.
    Stall,
    /// Uploads succeed, but only half of each body is stored.
    TruncateUploads,
    /// The connection is closed in the middle of every object's body.
    TruncateDownloads,
    DenyDeletes,
    TruncateUploadsAndDenyDeletes,
    /// Every upload exceeds the bucket's quota.
    Full,
    /// After the first `after` requests, `times` requests get this response.
    Respond {
        after: u32,
        times: u32,
        status: u16,
        body: &'static str,
    },
}

/// A way in which the server's listings differ from S3's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListingQuirk {
    IgnoresStartAfter,
    IgnoresDelimiter,
    /// The first request with each token is answered with the first page.
    StartsOver,
    /// Each page is preceded by a truncated page without keys.
    EmptyPages,
    ShortPages,
    Descending,
    /// The last page has a token too.
    FinalToken,
    /// Every request is answered with the first page.
    IgnoresTokens,
    OmitsTokens,
    EmptyTokens,
    /// The keys with this suffix are not listed.
    Hides(&'static str),
}

pub struct FakeS3 {
    address: SocketAddr,
    shared: Arc<Shared>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    fault: Fault,
    quirks: Vec<ListingQuirk>,
    /// The continuation tokens that the server has received.
    tokens: BTreeSet<String>,
    is_stopped: bool,
    requests: u64,
    connections: u64,
    /// The keys of the objects in cold storage.
    cold: Vec<String>,
    /// The keys of the objects that are encrypted with another key.
    encrypted: Vec<String>,
    stalled: usize,
    objects: BTreeMap<String, (Vec<u8>, SystemTime)>,
    /// The parts of unfinished multipart uploads, by upload ID and part number.
    uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// A status, additional header lines, and a body.
struct Response(u16, String, Vec<u8>);

impl FakeS3 {
    pub fn start() -> FakeS3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared::default());
        let server = Arc::clone(&shared);
        let acceptor = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if server.lock().is_stopped {
                    return;
                }
                let server = Arc::clone(&server);
                server.lock().connections += 1;
                std::thread::spawn(move || while server.serve(&stream).is_ok() {});
            }
        });
        FakeS3 { address, shared, acceptor: Some(acceptor) }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The backup target for a prefix of the bucket.
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{prefix}?endpoint={}", self.endpoint())
    }

    /// The environment of a client, which has the keys and never asks for instance metadata.
    pub fn env(&self) -> Vec<(String, String)> {
        let variables = [
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    pub fn set_fault(&self, fault: Fault) {
        self.shared.lock().fault = fault;
        self.shared.changed.notify_all();
    }

    pub fn set_listing_quirks(&self, quirks: &[ListingQuirk]) {
        self.shared.lock().quirks = quirks.to_vec();
    }

    /// Waits until [`Fault::Stall`] holds a request.
    pub fn wait_for_stalled_request(&self) {
        let (changed, timeout) = (&self.shared.changed, Duration::from_secs(120));
        let waited = changed.wait_timeout_while(self.shared.lock(), timeout, |it| it.stalled == 0);
        let has_timed_out = waited.unwrap().1.timed_out();
        assert!(!has_timed_out, "no request has arrived");
    }

    pub fn keys(&self) -> Vec<String> {
        self.shared.lock().objects.keys().cloned().collect()
    }

    pub fn get(&self, key: &str) -> Vec<u8> {
        self.shared.lock().objects[key].0.clone()
    }

    pub fn put(&self, key: &str, bytes: Vec<u8>) {
        self.shared.lock().objects.insert(key.to_owned(), (bytes, SystemTime::now()));
    }

    pub fn delete(&self, key: &str) {
        self.shared.lock().objects.remove(key).unwrap();
    }

    pub fn move_to_cold_storage(&self, key: &str) {
        self.shared.lock().cold.push(key.to_owned());
    }

    pub fn encrypt_with_another_key(&self, key: &str) {
        self.shared.lock().encrypted.push(key.to_owned());
    }

    pub fn connections(&self) -> u64 {
        self.shared.lock().connections
    }

    /// Deletes all objects.
    pub fn clear(&self) {
        self.shared.lock().objects.clear();
    }

    pub fn unfinished_uploads(&self) -> usize {
        self.shared.lock().uploads.len()
    }
}

impl Drop for FakeS3 {
    fn drop(&mut self) {
        self.shared.lock().is_stopped = true;
        self.set_fault(Fault::None);
        if TcpStream::connect(self.address).is_ok() {
            let _ = self.acceptor.take().unwrap().join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Serves one request. An error closes the connection.
    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let request = read_request(stream)?;
        let (is_head, is_object) = (request.method == "HEAD", request.query.is_empty());
        let mut state = self.lock();
        state.stalled += 1;
        self.changed.notify_all();
        state = self.changed.wait_while(state, |state| state.fault == Fault::Stall).unwrap();
        state.stalled -= 1;
        state.requests += 1;
        let fault = state.fault;
        let Response(status, headers, body) = match fault {
            Fault::ServerError => error(500, "InternalError"),
            Fault::Respond { after: 0, times: times @ 1.., status, body } => {
                state.fault = Fault::Respond { after: 0, times: times - 1, status, body };
                Response(status, String::new(), body.into())
            }
            Fault::Respond { after: after @ 1.., times, status, body } => {
                state.fault = Fault::Respond { after: after - 1, times, status, body };
                state.respond(request)
            }
            Fault::Flaky if state.requests.is_multiple_of(2) => {
                state.respond(request);
                error(500, "InternalError")
            }
            _ => state.respond(request),
        };
        drop(state);
        let head = format!(
            "HTTP/1.1 {status} Fake\r\nETag: \"0\"\r\nContent-Length: {}\r\n\
             {headers}\r\n",
            body.len()
        );
        let sent = match fault {
            _ if is_head => 0,
            Fault::TruncateDownloads if is_object => body.len() / 2,
            _ => body.len(),
        };
        stream.write_all(&[head.as_bytes(), &body[..sent]].concat())?;
        if fault == Fault::TruncateDownloads && is_object && !is_head {
            Err(io::ErrorKind::BrokenPipe.into())
        } else {
            Ok(())
        }
    }
}

impl State {
    fn respond(&mut self, mut request: Request) -> Response {
        if let Some(path) = request.path.strip_prefix("/latest/") {
            return metadata(path);
        }
        let authorization = request.headers.get("authorization").cloned().unwrap_or_default();
        if !authorization.contains(&format!("Credential={ACCESS_KEY}/")) {
            // Like S3, quote the credentials of the request.
            let token = request.headers.get("x-amz-security-token");
            let message = format!("<Message>Unknown key: {token:?} {authorization}</Message>");
            let body = format!("<Code>InvalidAccessKeyId</Code>{message}{:?}", request.headers);
            return Response(403, String::new(), body.into());
        }
        let Some(key) = request.path.strip_prefix(&format!("/{BUCKET}")) else {
            return error(404, "NoSuchBucket");
        };
        let key = key.trim_start_matches('/').to_owned();
        let has = |fault| [fault, Fault::TruncateUploadsAndDenyDeletes].contains(&self.fault);
        if has(Fault::TruncateUploads) {
            request.body.truncate(request.body.len() / 2);
        }
        match (request.method.as_str(), request.query.get("uploadId").cloned()) {
            ("DELETE", _) if has(Fault::DenyDeletes) => error(403, "AccessDenied"),
            ("PUT", _) if self.fault == Fault::Full => error(400, "QuotaExceeded"),
            // As in a bucket with Object Lock.
            ("PUT", _) if !request.headers.contains_key("x-amz-checksum-sha256") => {
                error(400, "InvalidRequest")
            }
            ("GET", _) if self.cold.contains(&key) => error(403, "InvalidObjectState"),
            ("GET", _) if self.encrypted.contains(&key) => {
                let body = "<Error><Code>InvalidRequest</Code><Message>The object was stored using \
                            a form of Server Side Encryption.</Message></Error>";
                Response(400, String::new(), body.into())
            }
            (_, Some(id)) => self.continue_upload(&key, &id, request),
            ("POST", None) => {
                let id = format!("upload-{}", self.requests);
                self.uploads.insert(id.clone(), BTreeMap::new());
                ok(format!("<Result><UploadId>{id}</UploadId></Result>"))
            }
            ("PUT", None) if self.objects.contains_key(&key) => error(412, "PreconditionFailed"),
            ("PUT", None) => {
                self.objects.insert(key, (request.body, SystemTime::now()));
                ok("")
            }
            ("DELETE", None) => {
                self.objects.remove(&key);
                ok("")
            }
            _ if key.is_empty() => self.list(&request.query),
            _ => self.read(&key, request.headers.get("range")),
        }
    }

    fn continue_upload(&mut self, key: &str, id: &str, request: Request) -> Response {
        let completed = || ok("<Result><ETag>\"0\"</ETag></Result>");
        let Some(parts) = self.uploads.get_mut(id) else {
            let is_repeated = request.method == "POST" && self.objects.contains_key(key);
            return if is_repeated { completed() } else { error(404, "NoSuchUpload") };
        };
        if request.method == "PUT" {
            parts.insert(request.query["partNumber"].parse().unwrap(), request.body);
            return ok("");
        }
        let parts: Vec<_> = self.uploads.remove(id).unwrap().into_values().collect();
        if request.method == "POST" {
            self.objects.insert(key.to_owned(), (parts.concat(), SystemTime::now()));
        }
        completed()
    }

    fn read(&self, key: &str, range: Option<&String>) -> Response {
        let Some((bytes, _)) = self.objects.get(key) else { return error(404, "NoSuchKey") };
        let Some(range) = range else { return ok(bytes.clone()) };
        let (first, last) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        let Some(part) = bytes.get(first..=last) else { return error(416, "InvalidRange") };
        // Like rclone, omit status 206 for some ranges.
        Response(
            if first == 0 { 200 } else { 206 },
            format!("Content-Range: bytes {first}-{last}/{}\r\n", bytes.len()),
            part.into(),
        )
    }

    fn list(&mut self, query: &BTreeMap<String, String>) -> Response {
        use ListingQuirk as Quirk;
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let has = |quirk| self.quirks.contains(&quirk);
        let mut token = parameter("continuation-token");
        let is_new_token = self.tokens.insert(token.to_owned());
        if has(Quirk::IgnoresTokens) || has(Quirk::StartsOver) && is_new_token {
            token = "";
        }
        // A token consists of `start-after`, the last listed key, and the size of the last page.
        let (after, last, last_size) = match token.split('|').collect::<Vec<_>>()[..] {
            [after, last, size] => (after, last, size),
            _ if has(Quirk::IgnoresStartAfter) => ("", "", ""),
            _ => (parameter("start-after"), "", ""),
        };
        let entries = self.entries(parameter("prefix"));
        let mut keys: Vec<_> =
            entries.keys().map(String::as_str).filter(|it| *it > after).collect();
        if has(Quirk::Descending) {
            keys.retain(|key| last.is_empty() || *key < last);
            keys.reverse();
        } else {
            keys.retain(|key| *key > last);
        }
        let size = match last_size {
            size if size != "0" && has(Quirk::EmptyPages) => 0,
            _ if has(Quirk::ShortPages) => 3,
            _ => PAGE_KEYS,
        };
        let is_truncated = keys.len() > size;
        keys.truncate(size);
        let mut xml = format!("<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>");
        xml.extend(keys.iter().map(|key| entries[*key].as_str()));
        if has(Quirk::EmptyTokens) {
            xml += "<NextContinuationToken></NextContinuationToken>";
        } else if (is_truncated || has(Quirk::FinalToken)) && !has(Quirk::OmitsTokens) {
            let next = format!("{after}|{}|{size}", keys.last().unwrap_or(&last));
            let _ = write!(xml, "<NextContinuationToken>{next}</NextContinuationToken>");
        }
        ok(xml + "</ListBucketResult>")
    }

    /// The XML elements of the objects and directories with a prefix, by key.
    fn entries(&self, prefix: &str) -> BTreeMap<String, String> {
        let mut entries = BTreeMap::new();
        for (key, (bytes, time)) in &self.objects {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            let hides = |it: &_| matches!(it, ListingQuirk::Hides(suffix) if key.ends_with(suffix));
            if let Some((dir, _)) = rest.split_once('/')
                && !self.quirks.contains(&ListingQuirk::IgnoresDelimiter)
            {
                let dir = format!("{prefix}{dir}/");
                let xml = format!("<CommonPrefixes><Prefix>{dir}</Prefix></CommonPrefixes>");
                entries.insert(dir, xml);
            } else if !self.quirks.iter().any(hides) {
                let xml = format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>{}</LastModified>\
                     </Contents>",
                    bytes.len(),
                    humantime::format_rfc3339_millis(*time)
                );
                entries.insert(key.clone(), xml);
            }
        }
        entries
    }
}

/// Answers the requests for an instance role's credentials (IMDSv2).
fn metadata(path: &str) -> Response {
    if !path.ends_with("/role") {
        return ok(if path == "api/token" { "token" } else { "role" });
    }
    ok(format!(
        r#"{{"AccessKeyId":"{ACCESS_KEY}","SecretAccessKey":"{SECRET_KEY}","Token":"session",
            "Expiration":"2100-01-01T00:00:00Z"}}"#
    ))
}

fn ok(body: impl Into<Vec<u8>>) -> Response {
    Response(200, String::new(), body.into())
}

fn error(status: u16, code: &str) -> Response {
    Response(status, String::new(), format!("<Error><Code>{code}</Code></Error>").into())
}

fn read_request(stream: &TcpStream) -> io::Result<Request> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let lines: Vec<String> = lines.collect();
    let first = lines.first().and_then(|line| line.strip_suffix(" HTTP/1.1")?.split_once(' '));
    let (method, target) = first.ok_or(io::ErrorKind::InvalidData)?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let headers = lines[1..].iter().filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, _> =
        headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |it| it.parse().unwrap())];
    reader.read_exact(&mut body)?;
    Ok(Request { method: method.to_owned(), path: path.to_owned(), query, headers, body })
}

/// A small page size, so that tests exercise pagination.
const PAGE_KEYS: usize = 10;
