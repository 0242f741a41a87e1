//! Deletes the intermediate CA's key of a node that its cluster has removed.
//!
//! A node can learn of its removal while it runs, restarts or repeats its join command, and the
//! report may come from another cluster with the same CA. The node therefore asks again before it
//! exits, by sending hellos to the members in its data directory.
//!
//! # Invariants
//!
//! - The key is deleted only on the word of a member that has the data directory which this node
//!   knows it by, and only while no member has this node's name.
//! - The key is never deleted from a directory that has the private key of another node.
//! - The node reports that it has no key only after the deletion is durable.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use quinn::{ConnectionError, Endpoint};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::pki::{self, CA_KEY_FILE, Credentials};
use crate::proto::closing::Closing;
use crate::proto::frame::{FrameKind, encode_frame};
use crate::proto::handshake::{TailWith, VERSIONS};
use crate::proto::level::Levels;
use crate::proto::mode::Mode;
use crate::proto::peer::{PeerExtensions, PeerHello};
use crate::quic::{self, PortKind};
use crate::raft::{Membership, NodeId};
use crate::server::{self, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::local_member::known_membership;
use crate::{node, proto};

/// Deletes the key if the cluster confirms that it has removed this node. Returns a message for the
/// operator, unless there is no key or no such confirmation.
pub(in crate::startup) async fn give_up_signer_key(settings: &Settings) -> Option<String> {
    if settings.mode() == Mode::EtcdFlags {
        return None;
    }
    let membership = known_membership(settings);
    let mut witness = find_witness(settings, &membership).await?;

    let certs = &settings.certs;
    let mut message = None;
    if pki::has_signer(certs) {
        let key = certs.join(SIGNER_KEY);
        if let Err(why) = delete_key(settings, &membership, &key) {
            let key = key.display();
            return Some(format!("not deleting {key}, which can issue admin certificates: {why}"));
        }
        let mut text = format!("deleted {}, because this node was removed", key.display());
        if certs.join(CA_KEY_FILE).exists() {
            text +=
                &format!(". {CA_KEY_FILE} can still issue certificates: move it off this machine");
        }
        message = Some(text);
    }

    witness.hello.tail.0.lacks_signer_key = true;
    witness.is_removed(&witness.hello).await;
    message
}

/// Refuses to let a node join with a certificate that it could not renew, because it has deleted
/// the key.
pub(super) fn check_can_renew(settings: &Settings, credentials: &Credentials) -> Result {
    let Settings { certs, name, .. } = settings;
    let has_lost_key = pki::signer_certificate(certs).is_ok() && !pki::has_signer(certs);
    if has_lost_key && credentials.certificate().is_auto_renewed() {
        return Err(Error::Rejected(format!(
            "cannot join without {}, with which {name} renews its certificate, and which a removed \
             node deletes: run the command that `quicraft token node {name}` prints",
            certs.join(SIGNER_KEY).display()
        )));
    }
    Ok(())
}

/// A member that can confirm this node's removal.
struct Witness {
    endpoint: Endpoint,
    credentials: Credentials,
    name: String,
    addresses: Vec<String>,
    /// The hello that specifies the member's ID and data directory.
    hello: PeerHello,
}

/// The first known member that confirms the removal.
async fn find_witness(settings: &Settings, membership: &Membership) -> Option<Witness> {
    let credentials = server::load_credentials(settings).ok()?;
    let options = server::load_options(settings).ok()?;
    let endpoint = quic::client_endpoint().ok()?;
    let query = PeerHello {
        versions: VERSIONS,
        from: options.raft.id,
        data: node::data_id(&options).ok()?,
        to: NodeId(0),
        to_data: None,
        bootstrap: Some(membership.bootstrap.clone()),
        peer_address: String::new(),
        client_address: String::new(),
        level: Levels::OWN.highest,
        tail: TailWith(PeerExtensions::new(0, membership.data.clone())),
    };

    let mut attempts = JoinSet::new();
    for (&id, contact) in membership.contacts.iter().filter(|(_, it)| it.name != settings.name) {
        let Some(&data) = membership.data.get(&id) else { continue };
        let configured = settings.members.iter().filter(|member| member.name == contact.name);
        let configured = configured.map(|member| member.peer_address.clone());
        let mut addresses = Vec::from_iter(configured.chain([contact.peer_address.clone()]));
        addresses.dedup();
        let witness = Witness {
            endpoint: endpoint.clone(),
            credentials: credentials.clone(),
            name: contact.name.clone(),
            addresses,
            hello: PeerHello { to: id, to_data: Some(data), ..query.clone() },
        };
        let query = query.clone();
        attempts.spawn(async move {
            // A membership query is rejected only while the name is blocked, and the other hello
            // only by the expected data directory.
            let confirms =
                witness.is_removed(&query).await && witness.is_removed(&witness.hello).await;
            confirms.then_some(witness)
        });
    }
    loop {
        if let Ok(Some(witness)) = attempts.join_next().await? {
            return Some(witness);
        }
    }
}

impl Witness {
    /// Whether the member rejects this hello because its sender was removed.
    async fn is_removed(&self, hello: &PeerHello) -> bool {
        let Witness { endpoint, credentials, name, addresses, .. } = self;
        let mut frame = Vec::new();
        encode_frame(&mut frame, FrameKind::PeerHello, 0, |body| proto::encode(hello, body));
        let closed = timeout(TIMEOUT, async {
            let dialed =
                quic::dial_anywhere(endpoint, addresses, name, credentials, PortKind::Peer);
            let (connection, _) = dialed.await.ok()?;
            let mut stream = connection.open_uni().await.ok()?;
            stream.write_all(&frame).await.ok()?;
            Some(connection.closed().await)
        });
        matches!(closed.await, Ok(Some(ConnectionError::ApplicationClosed(closed)))
            if closed.error_code == Closing::Removed.into())
    }
}

/// Durably deletes the key, unless another node may use it.
fn delete_key(settings: &Settings, membership: &Membership, key: &Path) -> Result<(), String> {
    let other = other_node(settings, membership).map_err(|error| error.to_string())?;
    if let Some(other) = other {
        return Err(format!("{other} uses the same directory"));
    }
    if key.is_symlink() {
        return Err("it is a link to a file that other nodes may use".to_owned());
    }
    let removed = fs::remove_file(key).and_then(|()| File::open(&settings.certs)?.sync_all());
    removed.map_err(|error| error.to_string())
}

/// Another node whose private key is in this node's certificate directory.
fn other_node(settings: &Settings, membership: &Membership) -> io::Result<Option<String>> {
    for entry in fs::read_dir(&settings.certs)? {
        let file = entry?.file_name();
        let Some(name) = file.to_str().and_then(|it| it.strip_suffix(".key")) else { continue };
        // A member's files may be expired or unreadable, and a newer member is not known here.
        let is_node = membership.contacts.values().any(|contact| contact.name == name)
            || Credentials::load(&settings.certs, name).is_ok_and(|it| it.identity().is_node());
        if is_node && name != settings.name {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

const SIGNER_KEY: &str = "signer.ca.key";
/// How long a member has to reject a hello.
const TIMEOUT: Duration = Duration::from_secs(3);
