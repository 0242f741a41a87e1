//! The client side of automatic certificate renewal: installs a certificate issued by a node.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use x509_parser::prelude::{FromDer, X509Certificate};

use super::files::read;
use super::{Credentials, Error};

impl Credentials {
    /// The public key, if the certificate is eligible for automatic renewal.
    pub(crate) fn renewable_key(&self) -> Option<Vec<u8>> {
        self.certificate().is_auto_renewed().then(|| self.public_key())
    }

    /// The certificate of the intermediate CA that issued this certificate, if any.
    #[cfg(feature = "server")]
    pub(crate) fn signer(&self) -> Option<&[u8]> {
        self.key.cert.get(1).map(|der| &der[..])
    }

    /// The public key in the certificate.
    pub(super) fn public_key(&self) -> Vec<u8> {
        let own = X509Certificate::from_der(&self.key.cert[0]);
        own.expect("it was parsed when loaded").1.public_key().raw.to_vec()
    }
}

/// A counter that makes temporary file names unique within this process.
static WRITTEN: AtomicU64 = AtomicU64::new(0);

/// Replaces the certificate of client `name` and the CA bundle in `dir`. The key is unchanged, so a
/// concurrent reader always finds a matching certificate and key.
///
/// # Errors
/// [`Error`] if the new files do not match the key, or cannot be written.
pub(crate) fn replace(
    dir: &Path,
    name: &str,
    authorities: &[u8],
    certificate: &[u8],
) -> Result<(), Error> {
    let key = read(&dir.join(format!("{name}.key")), "it was just removed")?;
    Credentials::from_pem(authorities, certificate, key)?;
    for (file, content) in
        [("ca.crt".to_owned(), authorities), (format!("{name}.crt"), certificate)]
    {
        let path = dir.join(file);
        if read(&path, "it was just removed")? != content {
            // Several clients in one process may share the directory.
            let number = WRITTEN.fetch_add(1, Ordering::Relaxed);
            let new = path.with_extension(format!("crt.{}-{number}", std::process::id()));
            let written = File::create(&new).and_then(|mut file| {
                file.write_all(content)?;
                // Without this fsync, a power loss could persist the rename but not the contents.
                file.sync_all()?;
                fs::rename(&new, &path)
            });
            if let Err(source) = written {
                let _ = fs::remove_file(&new);
                return Err(Error::Io { op: "replace", path, source });
            }
        }
    }
    Ok(())
}
