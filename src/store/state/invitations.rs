//! The replicated table of join tokens, with which nodes and clients enroll.

use crate::proto::limits::{INVITATION_MS, INVITATIONS_MAX};
use crate::proto::users::{Invitation, Invitations, Joiner, UsersRefusal};

/// Adds a join token, identified by the digest of its secret, and removes expired tokens.
///
/// # Errors
/// [`UsersRefusal::Full`].
pub(super) fn add(
    all: &mut Invitations,
    digest: [u8; 32],
    new: &Invitation,
) -> Result<(), UsersRefusal> {
    let now_ms = new.until_ms.saturating_sub(INVITATION_MS);
    all.retain(|_, old| now_ms < old.until_ms);
    if all.len() >= INVITATIONS_MAX {
        return Err(UsersRefusal::Full);
    }
    all.entry(digest).or_insert_with(|| new.clone());
    Ok(())
}

/// Redeems a join token. A token is single-use, but the same joiner may retry.
///
/// # Errors
/// If the token is unknown, expired or used, or another joiner has just claimed the name.
pub(super) fn redeem(
    all: &mut Invitations,
    digest: &[u8; 32],
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), UsersRefusal> {
    let has_name = |it: &Invitation| {
        it.role.is_none() && it.joiner.as_ref().is_some_and(|used| used.name == joiner.name)
    };
    let is_taken = all.iter().any(|(other, it)| other != digest && has_name(it));
    let known = all.get_mut(digest).filter(|known| now_ms < known.until_ms);
    let known = known.ok_or(UsersRefusal::InvitationUnknown)?;
    match &known.joiner {
        Some(used) if used == joiner => Ok(()),
        Some(_) => Err(UsersRefusal::InvitationTaken),
        None if known.name.is_none() && is_taken => Err(UsersRefusal::NameTaken),
        None => {
            known.joiner = Some(joiner.clone());
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_is_single_use_and_expires_but_allows_retries() {
        let mut all = Invitations::new();
        let invite = |name: Option<&str>, until_ms| Invitation {
            name: name.map(str::to_owned),
            until_ms,
            ..Invitation::default()
        };
        let new = |key, name: &str| Joiner { key: [key; 32], name: name.to_owned() };
        assert_eq!(add(&mut all, [1; 32], &invite(None, INVITATION_MS + 5)), Ok(()));
        assert_eq!(add(&mut all, [2; 32], &invite(None, INVITATION_MS + 5)), Ok(()));
        assert_eq!(add(&mut all, [3; 32], &invite(Some("n1"), INVITATION_MS + 5)), Ok(()));
        for (token, joiner, now_ms, outcome) in [
            (9, new(1, "n1"), 5, Err(UsersRefusal::InvitationUnknown)),
            (1, new(1, "n1"), 5, Ok(())),
            (1, new(1, "n1"), 6, Ok(())),
            (1, new(2, "n1"), 6, Err(UsersRefusal::InvitationTaken)),
            (1, new(1, "n2"), 6, Err(UsersRefusal::InvitationTaken)),
            // Two joining machines may pick the same name concurrently.
            (2, new(2, "n1"), 6, Err(UsersRefusal::NameTaken)),
            (2, new(2, "n2"), INVITATION_MS + 5, Err(UsersRefusal::InvitationUnknown)),
            (2, new(2, "n2"), 7, Ok(())),
            // A token issued for an existing name lets a replacement machine take that name.
            (3, new(3, "n1"), 7, Ok(())),
        ] {
            let redeemed = redeem(&mut all, &[token; 32], &joiner, now_ms);
            assert_eq!(redeemed, outcome, "{token} {joiner:?}");
        }
        assert_eq!(add(&mut all, [4; 32], &invite(None, 2 * INVITATION_MS + 5)), Ok(()));
        assert_eq!(all.len(), 1, "the other tokens have expired");
    }
}
