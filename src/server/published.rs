//! State that the driver publishes after each turn, for readers that bypass the event loop.

use std::sync::Arc;

use crate::node::{Opening, ReadView, Stats};
use crate::proto::client::{MemberInfo, Status};
use crate::store::Users;

/// The node's state after the last turn.
#[derive(Default)]
pub(crate) struct Published {
    pub(crate) status: Status,
    pub(crate) members: Vec<MemberInfo>,
    /// The read view for local reads; `None` during a WAL repair.
    pub(crate) view: Option<ReadView>,
    /// The etcd API's users; `None` during a WAL repair.
    pub(crate) users: Option<Arc<Users>>,
    pub(crate) numbers: Stats,
}

impl Published {
    /// The state before the first turn, or during a WAL repair.
    pub(crate) fn of(opening: &Opening) -> Published {
        match opening {
            Opening::Ready(opened) => Published {
                status: opened.node.status(),
                members: opened.node.member_infos(),
                view: Some(opened.node.read_view()),
                users: Some(Arc::clone(opened.node.users())),
                numbers: opened.node.stats(),
            },
            Opening::Repair(repair) => Published {
                status: repair.status(),
                members: repair.member_infos(),
                ..Published::default()
            },
        }
    }
}
