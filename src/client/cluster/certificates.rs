//! Certificate management requests: revocation, renewal and CA rotation.

use bytes::Bytes;

use crate::client::connections::answer::Answer;
use crate::client::connections::dial_error::To;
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
        let done = |answer| matches!(answer, Answer::Managed(_)).then_some(());
        let question = Inspect::Certificates(CertificateRequest::Revoke { owner });
        let what = "a revocation";
        self.question(FrameKind::Inspect, To::Leader, &question, what, done).await
    }

    /// Runs one CA rotation step on one node, and returns the CAs that the node then trusts.
    ///
    /// # Errors
    /// As [`Client::status`]; [`Error::Invalid`] with the reason if the node rejects the step.
    pub(crate) async fn step_to_authority(
        &self,
        node_id: u64,
        step: AuthorityStep,
    ) -> Result<Authorities, Error> {
        let question = Inspect::Certificates(CertificateRequest::Authority(step));
        let what = "a CA rotation request";
        let state = |answer: Answer| serde_json::from_slice(&answer.only_file()?).ok();
        self.question(FrameKind::Inspect, To::Node(node_id), &question, what, state).await
    }

    /// Renews this client's certificate. Returns the trusted CAs and the new certificate.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub(crate) async fn new_certificate(&self, public_key: Vec<u8>) -> Result<[Bytes; 2], Error> {
        let question = Inspect::Certificates(CertificateRequest::Renew { public_key });
        let what = "a certificate renewal request";
        let files = |answer| match answer {
            Answer::Report(files) => {
                let files: Vec<Bytes> = files.into_iter().map(|(_, text)| text).collect();
                files.try_into().ok()
            }
            _ => None,
        };
        self.question(FrameKind::Inspect, To::Leader, &question, what, files).await
    }
}
