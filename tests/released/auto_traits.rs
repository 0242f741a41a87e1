//! Lists which public types of the library are `Send` and `Sync`. These traits follow from private
//! fields, so only the compiler can determine them.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

/// An inherent constant takes precedence over that of [`Fallback`], but only if its bound holds.
struct Probe<T>(PhantomData<T>);

impl<T: Send> Probe<T> {
    const IS_SEND: bool = true;
}

impl<T: Sync> Probe<T> {
    const IS_SYNC: bool = true;
}

trait Fallback {
    const IS_SEND: bool = false;
    const IS_SYNC: bool = false;
}

impl<T> Fallback for Probe<T> {}

const _: () = assert!(!Probe::<*const u8>::IS_SEND && !Probe::<*const u8>::IS_SYNC);

/// Adds the types of a module to a map, each with the traits and whether it implements them.
macro_rules! probe {
    ($probed:ident, $module:path: $($name:ident)+) => {{
        use $module as module;
        $($probed.insert(
            concat!(stringify!($module), "::", stringify!($name)),
            [("Send", Probe::<module::$name>::IS_SEND), ("Sync", Probe::<module::$name>::IS_SYNC)],
        );)+
    }};
}

/// Returns a line for each of these traits that a struct or enum in `library` implements.
pub(crate) fn lines(library: &BTreeSet<String>) -> Vec<String> {
    let probed = probe_all();
    let types = library.iter().filter_map(|line| {
        let rest = line.strip_prefix("library struct ").or(line.strip_prefix("library enum "))?;
        rest.split(['<', ',']).next()
    });

    let mut lines = Vec::new();
    for path in types {
        let traits = probed.get(path).unwrap_or_else(|| panic!("add {path} to {}", file!()));
        let implemented = traits.iter().filter(|(_, is_implemented)| *is_implemented);
        lines.extend(implemented.map(|(name, _)| format!("library impl {name} for {path}")));
    }
    lines
}

fn probe_all() -> BTreeMap<&'static str, [(&'static str, bool); 2]> {
    let mut probed = BTreeMap::new();
    probe! { probed, quicraft::client:
        Action BrowserPass Builder CertificateStatus Change ChangeKinds CheckResult Client Condition
        Consistency Credentials Delete Deleted Door Doors EndpointHealth Error EtcdCredentials
        Filter Finding FrontendStats Key Keys Leadership Lease LeaseId LeaseInfo Leases Level
        ListEntry ListRequest ListStream Lock LogLevel Look Manage MemberInfo MemberKind NoLevel
        NodeReport NodeStatus Observer Options ParseLogLevelError PeerStatus PortStats Put Read
        Relation Removed Revisions RoleName Row ScanEnd ScanMode ScanRequest ScanStream
        SnapshotStream Sort Status StepResult Transacted Transaction Txn UiToken Value Versions
        Watch WatchStream Write Written
    }
    probe! { probed, quicraft::client::blocking:
        Changes Client Entries Rows
    }
    probe! { probed, quicraft::pki:
        Authority Certificate Credentials Error Identity IdentityKind Issue Problem Role Subject
        Token Who
    }
    probe! { probed, quicraft::quic:
        Disconnect Error PortKind Rejection Versions
    }
    probed
}
