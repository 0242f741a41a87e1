//! Certificate management requests: revocation, renewal and CA rotation.

use bytes::Bytes;

use crate::client::connections::dial_error::Target;
use crate::client::connections::response::Response;
use crate::client::{Client, Error};
use crate::proto::certificates::{Authorities, AuthorityStep, CertificateRequest};
use crate::proto::frame::FrameKind;
use crate::proto::inspect::Inspect;
use crate::proto::users::CertificateOwner;

impl Client {
    /// Revokes all certificates issued to `owner` so far.
    ///
    /// # Errors
    /// As [`Client::manage`].
    pub(crate) async fn revoke(&self, owner: CertificateOwner) -> Result<(), Error> {
        let done = |response| matches!(response, Response::Managed(_)).then_some(());
        let request = Inspect::Certificates(CertificateRequest::Revoke { owner });
        let what = "a revocation";
        self.request(FrameKind::Inspect, Target::Leader, &request, what, done).await
    }

    /// Runs one CA rotation step on one node, and returns the CAs that the node then trusts.
    ///
    /// # Errors
    /// As [`Client::status`]; [`Error::Invalid`] with the reason if the node rejects the step.
    pub(crate) async fn rotate_ca(
        &self,
        node_id: u64,
        step: AuthorityStep,
    ) -> Result<Authorities, Error> {
        let request = Inspect::Certificates(CertificateRequest::Authority(step));
        let what = "a CA rotation request";
        let state = |response: Response| serde_json::from_slice(&response.only_file()?).ok();
        self.request(FrameKind::Inspect, Target::Node(node_id), &request, what, state).await
    }

    /// Renews this client's certificate. Returns the trusted CAs and the new certificate.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub(crate) async fn new_certificate(&self, public_key: Vec<u8>) -> Result<[Bytes; 2], Error> {
        let request = Inspect::Certificates(CertificateRequest::Renew { public_key });
        let what = "a certificate renewal request";
        let files = |response| match response {
            Response::Report(files) => {
                let files: Vec<Bytes> = files.into_iter().map(|(_, text)| text).collect();
                files.try_into().ok()
            }
            _ => None,
        };
        self.request(FrameKind::Inspect, Target::Leader, &request, what, files).await
    }
}
