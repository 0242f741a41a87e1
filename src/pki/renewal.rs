//! Renews a certificate using a local CA.

use std::fs;
use std::path::{Path, PathBuf};

use x509_parser::prelude::{FromDer, X509Certificate};

use super::authority::{Terms, check_leaf_name, lifetime_of, new_key, replace_file, sync_dir};
use super::files::{read, read_certificates};
use super::{Authority, Certificate, Error, Problem};

impl Authority {
    /// Replaces `NAME.crt` with a certificate that has the same identity, role and hosts and is
    /// valid for `days` from now. Unless `with_new_key` is set, the key is reused and `NAME.key`
    /// need not be present. Replaced files are backed up as `NAME.crt.old` and `NAME.key.old`.
    /// Returns the path of the certificate.
    ///
    /// # Errors
    /// [`Error`] if this cluster has no such certificate, or the files cannot be written.
    pub fn renew(&self, name: &str, days: u32, with_new_key: bool) -> Result<PathBuf, Error> {
        self.renew_with(name, Terms::now(lifetime_of(days)?, false), with_new_key)
    }

    /// Like [`Authority::renew`], with explicit validity parameters.
    pub(crate) fn renew_with(
        &self,
        name: &str,
        terms: Terms,
        with_new_key: bool,
    ) -> Result<PathBuf, Error> {
        check_leaf_name(name)?;
        let path = self.dir.join(format!("{name}.crt"));
        let hint =
            format!("issue one with `quicraft cert node {name}` or `quicraft cert client {name}`");
        let der = read_certificates(&path, &hint)?.swap_remove(0);
        let at = |problem| Error::Certificate { path: path.clone(), problem };
        let old = Certificate::parse(&der).map_err(at)?;
        let identity = old.identity().map_err(at)?;
        if identity.cluster != self.cluster() || identity.name() != name {
            let authority = self.dir.join("ca.crt");
            return Err(Error::Foreign { path, authority, left_out: String::new() });
        }
        let key_path = self.dir.join(format!("{name}.key"));
        let certificate = if with_new_key {
            let key = new_key()?;
            let certificate = self.sign(identity, &old.hosts, terms, &key)?;
            back_up(&key_path, 0o600)?;
            back_up(&path, 0o644)?;
            replace_file(&key_path, 0o600, key.serialize_pem().as_bytes())?;
            certificate
        } else {
            let (_, x509) = X509Certificate::from_der(&der).map_err(|_| at(Problem::Encoding))?;
            let key = x509.public_key().raw;
            let certificate = self.certify(identity, &old.hosts, key, terms)?;
            back_up(&path, 0o644)?;
            certificate
        };
        replace_file(&path, 0o644, certificate.as_bytes())?;
        sync_dir(&self.dir)?;
        Ok(path)
    }
}

/// Copies a file to `PATH.old`, if it exists.
pub(super) fn back_up(path: &Path, mode: u32) -> Result<(), Error> {
    if fs::exists(path).unwrap_or(true) {
        let mut old = path.as_os_str().to_owned();
        old.push(".old");
        replace_file(Path::new(&old), mode, &read(path, "it was just removed")?)?;
    }
    Ok(())
}
