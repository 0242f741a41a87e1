//! Parses the location of a backup target: a directory, or
//! `s3://BUCKET/PREFIX?endpoint=URL&region=REGION`.
//!
//! A location is replicated, logged and printed, so it cannot hold credentials. Errors do not quote
//! the input, in case it does.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use url::Url;

use super::error::Error;
use super::names::Timeline;

/// Where backups are stored. Its `Display` form is canonical, and parses to the same value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// An absolute path.
    Directory(PathBuf),
    S3 {
        bucket: String,
        /// The key prefix, without a leading or trailing slash; may be empty.
        prefix: String,
        endpoint: Option<String>,
        region: Option<String>,
    },
}

impl Location {
    /// Parses a location. A relative path is resolved against the current directory.
    ///
    /// # Errors
    /// [`Error::Location`].
    pub fn parse(text: &str) -> Result<Location, Error> {
        if text.is_empty() || text.len() > BYTES_MAX || text.contains(char::is_control) {
            return Err(Error::Location("expected 1 to 800 bytes without control characters"));
        }
        match split_scheme(text) {
            Some(("s3", rest)) if rest.starts_with("//") => parse_s3(&rest[2..]),
            Some(("file", rest)) if rest.starts_with("///") || !rest.starts_with("//") => {
                parse_directory(rest)
            }
            Some(_) => Err(Error::Location(FORMS)),
            None => parse_directory(text),
        }
    }

    /// Whether `text` is a URL or a directory with backups, as opposed to any other path.
    pub fn is_target(text: &str) -> bool {
        let is_timeline = |path: &Path| path.is_dir() && timeline_of(path).is_some();
        let has_timeline = |path: &Path| {
            path.read_dir().is_ok_and(|all| all.flatten().any(|entry| is_timeline(&entry.path())))
        };
        let path = Path::new(text);
        split_scheme(text).is_some() || is_timeline(path) || has_timeline(path)
    }

    /// If the location is one timeline's directory, returns the enclosing target and the timeline.
    pub(super) fn split_timeline(&self) -> Option<(Location, Timeline)> {
        let mut target = self.clone();
        let timeline = match &mut target {
            Location::Directory(path) => timeline_of(path).filter(|_| path.pop()),
            Location::S3 { prefix, .. } => {
                let (parent, last) = prefix.rsplit_once('/').unwrap_or(("", prefix.as_str()));
                let timeline = Timeline::parse(last);
                *prefix = parent.to_owned();
                timeline
            }
        }?;
        Some((target, timeline))
    }

    /// The location of the object or directory `key` in this target.
    pub(super) fn join(&self, key: &str) -> Location {
        let mut joined = self.clone();
        match &mut joined {
            _ if key.is_empty() => {}
            Location::Directory(path) => path.push(key),
            Location::S3 { prefix, .. } if prefix.is_empty() => key.clone_into(prefix),
            Location::S3 { prefix, .. } => *prefix = format!("{prefix}/{key}"),
        }
        joined
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Location, Error> {
        Location::parse(text)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => write!(f, "{}", path.display()),
            Location::S3 { bucket, prefix, endpoint, region } => {
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "s3://{bucket}{slash}{prefix}")?;
                let parameters = [("endpoint", endpoint), ("region", region)];
                let given = parameters.iter().filter_map(|(name, it)| Some((name, it.as_ref()?)));
                given.zip(['?', '&']).try_for_each(|((name, value), separator)| {
                    write!(f, "{separator}{name}={value}")
                })
            }
        }
    }
}

fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once(':')?;
    let is_scheme = scheme.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    (is_scheme && (rest.starts_with('/') || scheme == "s3")).then_some((scheme, rest))
}

fn timeline_of(path: &Path) -> Option<Timeline> {
    Timeline::parse(path.file_name()?.to_str()?)
}

fn parse_directory(text: &str) -> Result<Location, Error> {
    let path = std::path::absolute(text).ok().filter(|path| path.to_str().is_some());
    let path = path.ok_or(Error::Location("cannot resolve the path: specify an absolute one"))?;
    Ok(Location::Directory(path.components().collect()))
}

fn parse_s3(text: &str) -> Result<Location, Error> {
    if text.contains('@') {
        return Err(Error::Location(NO_CREDENTIALS));
    }
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if !is_plain_name(bucket) {
        return Err(Error::Location(FORMS));
    }
    let prefix = object_store::path::Path::parse(prefix)
        .map_err(|_| Error::Location("the prefix has an empty, `.` or `..` component"))?;
    let (mut endpoint, mut region) = (None, None);
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some(("endpoint", url)) => {
                endpoint = Some(parse_endpoint(url).ok_or(Error::Location(ENDPOINT_FORM))?);
            }
            Some(("region", name)) if is_plain_name(name) => region = Some(name.to_owned()),
            _ => return Err(Error::Location(PARAMETERS)),
        }
    }
    Ok(Location::S3 { bucket: bucket.to_owned(), prefix: prefix.to_string(), endpoint, region })
}

/// Normalizes an HTTP or HTTPS URL. Returns `None` if it is invalid or could hold credentials.
pub(super) fn parse_endpoint(text: &str) -> Option<String> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let url = url.as_str().trim_end_matches('/');
    let is_valid = !url.contains(['@', '?', '#']) && url.parse::<http::Uri>().is_ok();
    is_valid.then(|| url.to_owned())
}

/// Whether a bucket or region name can be part of a host name.
pub(super) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !name.contains("xn--")
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

/// The length limit of a location, which leaves space for object names in a 1,024-byte S3 key.
const BYTES_MAX: usize = 800;
const FORMS: &str = "expected a directory or s3://BUCKET/PREFIX; for an S3-compatible server, \
                     append ?endpoint=https://HOST:PORT";
const ENDPOINT_FORM: &str = "the endpoint must have the form https://HOST:PORT or http://HOST:PORT";
const NO_CREDENTIALS: &str = "the URL must not contain credentials; set AWS_ACCESS_KEY_ID and \
                              AWS_SECRET_ACCESS_KEY in the environment of each node";
const PARAMETERS: &str = "the only parameters are endpoint=URL and region=NAME; credentials are \
                          read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY on each node";
