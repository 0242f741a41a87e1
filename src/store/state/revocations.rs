//! The replicated table of certificate revocations.

use crate::proto::limits::REVOCATIONS_MAX;
use crate::proto::users::{CertificateOwner, Revocation, Revocations, UsersRefusal};

/// Adds a revocation and removes expired ones. Two revocations for the same owner are merged by
/// keeping the later timestamps.
///
/// # Errors
/// [`UsersRefusal::Full`].
pub(super) fn add(
    all: &mut Revocations,
    owner: &CertificateOwner,
    new: Revocation,
) -> Result<(), UsersRefusal> {
    all.retain(|_, old| new.before_ms < old.until_ms);
    let old = all.get(owner).copied();
    if old.is_none() && all.len() >= REVOCATIONS_MAX {
        return Err(UsersRefusal::Full);
    }
    let old = old.unwrap_or(new);
    let before_ms = new.before_ms.max(old.before_ms);
    let until_ms = new.until_ms.max(old.until_ms);
    all.insert(owner.clone(), Revocation { before_ms, until_ms });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_lasts_until_the_certificates_have_expired() {
        let mut all = Revocations::new();
        let owner = |name: &str| CertificateOwner { is_node: false, name: name.to_owned() };
        for (name, before_ms, until_ms, names) in [
            ("a", 10, 100, vec!["a"]),
            ("b", 20, 200, vec!["a", "b"]),
            // Repeating a revocation with earlier timestamps does not weaken it.
            ("b", 15, 150, vec!["a", "b"]),
            ("c", 100, 300, vec!["b", "c"]),
        ] {
            assert_eq!(add(&mut all, &owner(name), Revocation { before_ms, until_ms }), Ok(()));
            assert_eq!(all.keys().map(|owner| &*owner.name).collect::<Vec<_>>(), names);
        }
        assert_eq!(all[&owner("b")], Revocation { before_ms: 20, until_ms: 200 });
        let late = Revocation { before_ms: 101, until_ms: 300 };
        for number in 2..REVOCATIONS_MAX {
            assert_eq!(add(&mut all, &owner(&format!("x{number}")), late), Ok(()));
        }
        assert_eq!(add(&mut all, &owner("one-more"), late), Err(UsersRefusal::Full));
        assert_eq!(add(&mut all, &owner("c"), late), Ok(()), "the owner already has an entry");
    }
}
