//! Stores the user's contexts, which are named connection settings, and the default cluster.
//!
//! | Path in `~/.config/quicraft` | Content |
//! |---|---|
//! | `contexts/NAME/context.toml` | A [`Context`] |
//! | `contexts/NAME/certs` | The certificate directory of `login --context NAME` |
//! | `current-context` | The name of the context that the user has selected |
//! | `first-login` | The name of the context that is the default until the user selects one |
//!
//! The user has not chosen the first login, so it stops being a default as soon as there is a
//! second cluster. Release 0.1.4 stored it as the link `certs`, which is converted on first use.

mod edit;

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{env, io};

use serde::{Deserialize, Serialize};

use super::failure::{Failure, Result};
use super::target::write_text;
use crate::client::directory::client_file;
use crate::pki::{self, Certificate, Subject};
use crate::text_input::read_settings;

/// The certificate directory inside the directory of a context.
pub(crate) const OWN_CERTS: &str = "certs";
const CONTEXT_FILE: &str = "context.toml";
const SELECTION_FILE: &str = "current-context";
const FIRST_LOGIN_FILE: &str = "first-login";
const FORMER_LINK: &str = "certs";
const NAME_CHARS_MAX: usize = 100;

/// How to connect to one cluster. It never contains a password.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    /// The certificate directory; `None` for the etcd port.
    pub(crate) certs: Option<PathBuf>,
    /// The certificate to use in `certs`.
    pub(crate) client: Option<String>,
    /// If there are none, those of `client.toml` in `certs` apply.
    pub(crate) endpoints: Vec<String>,
    pub(crate) cacert: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) user: Option<String>,
    pub(crate) insecure_skip_tls_verify: bool,
}

impl Context {
    pub(crate) fn of_directory(certs: impl Into<PathBuf>) -> Context {
        Context { certs: Some(certs.into()), ..Context::default() }
    }

    pub(crate) fn uses_etcd_port(&self) -> bool {
        self.certs.is_none()
    }

    /// The settings as flags, with their values.
    pub(super) fn to_arguments(&self) -> Vec<(&'static str, Option<OsString>)> {
        let endpoints = Some(self.endpoints.join(",")).filter(|list| !list.is_empty());
        let values = [
            ("--endpoints", endpoints.map(OsString::from)),
            ("--certs", self.certs.clone().map(OsString::from)),
            ("--name", self.client.clone().map(OsString::from)),
            ("--cacert", self.cacert.clone().map(OsString::from)),
            ("--cert", self.cert.clone().map(OsString::from)),
            ("--key", self.key.clone().map(OsString::from)),
            ("--user", self.user.clone().map(OsString::from)),
        ];
        let mut arguments = Vec::from_iter(values.into_iter().filter(|(_, value)| value.is_some()));
        if self.insecure_skip_tls_verify {
            arguments.push(("--insecure-skip-tls-verify", None));
        }
        arguments
    }

    /// The name of the cluster, if its certificates show it.
    pub(crate) fn cluster(&self) -> Option<String> {
        match &self.certs {
            Some(certs) => cluster_of(certs),
            None => cluster_in_file(self.cacert.as_ref()?),
        }
    }

    /// The endpoints to which a command connects.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        match &self.certs {
            Some(dir) if self.endpoints.is_empty() => client_file::read(dir).unwrap_or_default(),
            _ => self.endpoints.clone(),
        }
    }

    /// Whether the context uses the certificate directory `dir`, by any path.
    pub(crate) fn has_directory(&self, dir: &Path) -> bool {
        let own = self.certs.as_ref().and_then(|certs| certs.canonicalize().ok());
        own.is_some() && own == dir.canonicalize().ok()
    }

    /// Whether any file of the context is in or below `dir`, by any path.
    pub(crate) fn uses_files_in(&self, dir: &Path) -> bool {
        self.clone().paths().any(|path| below(path, dir).is_some())
    }

    fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let Context { certs, cacert, cert, key, .. } = self;
        [certs, cacert, cert, key].into_iter().flatten()
    }
}

/// The rest of `path` after `dir`, if it leads into that directory.
fn below(path: &Path, dir: &Path) -> Option<PathBuf> {
    Some(path.canonicalize().ok()?.strip_prefix(dir.canonicalize().ok()?).ok()?.to_owned())
}

/// The name of the cluster to which a certificate directory belongs. The certificate of an external
/// CA lacks the name, but the certificates that it has issued have it.
pub(crate) fn cluster_of(certs: &Path) -> Option<String> {
    pki::cluster_in(certs).or_else(|| {
        let files = fs::read_dir(certs).ok()?.flatten().map(|entry| entry.path());
        let mut files = files.filter(|path| path.extension().is_some_and(|it| it == "crt"));
        files.find_map(|path| cluster_in_file(&path))
    })
}

fn cluster_in_file(path: &Path) -> Option<String> {
    // Reading a pipe would consume it.
    let chain = path.is_file().then(|| pki::read_certificates(path, "").ok())??;
    match Certificate::parse(&chain[0]).ok()?.subject {
        Subject::Authority { cluster } => Some(cluster),
        Subject::Leaf(identity) => Some(identity.cluster),
    }
}

/// Checks the name of a context, which is also the name of its directory.
pub(crate) fn parse_name(name: &str) -> Result<String, String> {
    let is_valid = name.len() <= NAME_CHARS_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if !is_valid {
        return Err(format!(
            "a context name starts with a letter or a digit, and has at most {NAME_CHARS_MAX} \
             letters, digits, '.', '_' and '-'"
        ));
    }
    Ok(name.to_owned())
}

/// Quicraft's directory in the user's configuration directory, whether or not it exists.
pub(crate) struct Contexts(PathBuf);

impl Contexts {
    /// Returns `None` if the user has no home directory. A relative `XDG_CONFIG_HOME` is invalid.
    pub(crate) fn find() -> Option<Contexts> {
        let variable = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let home = || Some(variable("HOME")?.join(".config"));
        Some(Contexts(variable("XDG_CONFIG_HOME").or_else(home)?.join("quicraft")))
    }

    pub(crate) fn require() -> Result<Contexts> {
        let text = "contexts need a configuration directory: set HOME or XDG_CONFIG_HOME";
        Contexts::find().ok_or_else(|| Failure::usage(text))
    }

    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        self.0.join("contexts").join(name)
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.dir(name).join(CONTEXT_FILE).exists()
    }

    /// The names of all contexts, in order.
    pub(crate) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.join("contexts")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| parse_name(entry.file_name().to_str()?).ok());
        let mut names = Vec::from_iter(names.filter(|name| self.contains(name)));
        names.sort();
        names
    }

    /// The contexts that can be read.
    pub(crate) fn readable(&self) -> Vec<(String, Context)> {
        let load = |name: String| self.load(&name).ok().map(|context| (name, context));
        self.names().into_iter().filter_map(load).collect()
    }

    /// Fails unless a context has this name.
    pub(crate) fn check_exists(&self, name: &str) -> Result {
        if parse_name(name).is_ok() && self.contains(name) {
            return Ok(());
        }
        let advice = match &self.names()[..] {
            [] => "create it with `quicraft login --context` or `quicraft context add`".to_owned(),
            names => format!("the contexts are {}", names.join(", ")),
        };
        Err(Failure::usage(format!("unknown context {name:?}: {advice}")))
    }

    /// Reads a context. Relative paths in its file refer to its directory.
    pub(crate) fn load(&self, name: &str) -> Result<Context> {
        self.check_exists(name)?;
        let dir = self.dir(name);
        let path = dir.join(CONTEXT_FILE);
        let text = File::open(&path).and_then(read_settings).map_err(Failure::io("read", &path))?;
        let invalid = |why: &str| Failure::usage(format!("{}: {why}", path.display()));
        let mut context: Context = toml::from_str(&text).map_err(|error| {
            let line = error.span().map_or(0, |it| text[..it.start].matches('\n').count()) + 1;
            invalid(&format!("line {line}: {}", error.message()))
        })?;
        if context.uses_etcd_port() && context.endpoints.iter().all(|it| it.trim().is_empty()) {
            return Err(invalid("a context needs `certs` or `endpoints`"));
        }

        for file in context.paths() {
            *file = dir.join(&file);
        }
        Ok(context)
    }

    /// Writes a context, in a directory that only the user can read.
    pub(crate) fn save(&self, name: &str, context: &Context) -> Result {
        let text = toml::to_string(context)
            .map_err(|error| Failure::usage(format!("cannot save the context {name}: {error}")))?;
        let dir = self.dir(name);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.map_err(Failure::io("create the directory", &dir))?;
        write_text(&dir.join(CONTEXT_FILE), &text)
    }

    /// The name of the context that the user has selected.
    pub(crate) fn selected(&self) -> Result<Option<String>> {
        self.name_in(SELECTION_FILE)
    }

    fn name_in(&self, file: &str) -> Result<Option<String>> {
        let path = self.0.join(file);
        match File::open(&path).and_then(read_settings) {
            Ok(name) => Ok(Some(name.trim().to_owned())),
            // Under `sudo` and in containers, the directory may be another user's.
            Err(_) if !path.exists() => Ok(None),
            Err(error) => Err(Failure::io("read", &path)(error)),
        }
    }

    pub(crate) fn select(&self, name: &str) -> Result {
        write_text(&self.0.join(SELECTION_FILE), &format!("{name}\n"))?;
        remove_file(&self.0.join(FIRST_LOGIN_FILE)).and_then(|()| self.remove_link())
    }

    /// Leaves no default: neither a selected context nor the first login.
    pub(crate) fn deselect(&self) -> Result {
        self.remove_link()?;
        [SELECTION_FILE, FIRST_LOGIN_FILE].iter().try_for_each(|it| remove_file(&self.0.join(it)))
    }

    /// The name and the settings of the first login, for as long as it is a default.
    pub(crate) fn first_login(&self) -> Result<Option<(Option<String>, Context)>> {
        if self.convert_link().is_err() {
            // The directory is read-only.
            return Ok(Some((None, Context::of_directory(self.0.join(FORMER_LINK)))));
        }
        let name = self.name_in(FIRST_LOGIN_FILE)?.filter(|name| self.contains(name));
        name.map(|name| Ok((Some(name.clone()), self.load(&name)?))).transpose()
    }

    pub(crate) fn set_first_login(&self, name: &str) -> Result {
        write_text(&self.0.join(FIRST_LOGIN_FILE), &format!("{name}\n"))?;
        self.remove_link()
    }

    /// Turns the link of release 0.1.4 into a context. It precedes every change to the contexts.
    pub(crate) fn convert_link(&self) -> Result {
        let link = self.0.join(FORMER_LINK);
        // The link stays while its directory is unreadable, or is on a volume that is not mounted.
        let Some(cluster) = link.is_symlink().then(|| cluster_of(&link)).flatten() else {
            return Ok(());
        };
        self.set_first_login(&self.adopt(&link, &cluster)?)
    }

    fn remove_link(&self) -> Result {
        let link = self.0.join(FORMER_LINK);
        if link.is_symlink() { remove_file(&link) } else { Ok(()) }
    }
}

fn remove_file(path: &Path) -> Result {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_the_directory_of_the_contexts() {
        for name in ["", ".", "..", "../a", "a/b", "-a", "a b", "é", &"a".repeat(101)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
        assert!(parse_name("Prod_eu-1.b").is_ok());
    }

    #[test]
    fn a_context_that_names_no_cluster_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let contexts = Contexts(dir.path().to_owned());
        contexts.save("a", &Context::of_directory(OWN_CERTS)).unwrap();
        assert_eq!(contexts.load("a").unwrap().certs, Some(contexts.dir("a").join("certs")));
        for text in ["", "endpoints = [\" \"]", "cert_dir = \"x\"", "certs = 1"] {
            fs::write(contexts.dir("a").join(CONTEXT_FILE), text).unwrap();
            assert!(contexts.load("a").unwrap_err().to_string().contains(CONTEXT_FILE), "{text}");
        }
    }
}
